// Embeds etcd with the default settings, and times its in-process client, as balsa.rs does.
//
//	embedded-etcd DIRECTORY KEYS VALUE_BYTES
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"log"
	"net/url"
	"os"
	"strconv"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
)

const writers, maxLonePuts, lists = 64, 1000, 5

func main() {
	check(len(os.Args) == 4, "usage: embedded-etcd DIRECTORY KEYS VALUE_BYTES")
	keys, valueBytes := must(strconv.Atoi(os.Args[2])), must(strconv.Atoi(os.Args[3]))

	cfg := embed.NewConfig()
	cfg.Dir, cfg.LogLevel = os.Args[1], "fatal"
	anyPort := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenClientUrls, cfg.ListenPeerUrls = anyPort, anyPort
	server := must(embed.StartEtcd(cfg))
	defer server.Close()
	<-server.Server.ReadyNotify()
	client, ctx := v3client.New(server.Server), context.Background()

	put := func(keys, writers int) {
		var group sync.WaitGroup
		for writer := range writers {
			group.Go(func() {
				for number := writer; number < keys; number += writers {
					must(client.Put(ctx, key(number), value(number, valueBytes)))
				}
			})
		}
		group.Wait()
	}

	lonePuts := min(maxLonePuts, keys)
	measure("puts, one at a time", func() { put(lonePuts, 1) })
	measure("puts, 64 at a time", func() { put(keys, writers) })
	measure("gets, one at a time", func() {
		for number := range keys {
			check(len(must(client.Get(ctx, key(number))).Kvs) == 1, "a key is missing")
		}
	})
	measure("5 lists", func() {
		for range lists {
			check(len(must(client.Get(ctx, "key/", clientv3.WithPrefix())).Kvs) == keys, "the list is incomplete")
		}
	})
	measure("watch from the start", func() {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		watch := client.Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithRev(1))
		for events := 0; events < lonePuts+keys; {
			response, isOpen := <-watch
			check(isOpen, "the watch has ended")
			events += len(response.Events)
		}
	})
}

func measure(name string, work func()) {
	start, cpuBefore := time.Now(), cpuTime()
	work()
	fmt.Println(time.Since(start).Seconds(), (cpuTime() - cpuBefore).Seconds(), name)
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage) == nil, "cannot read the CPU time")
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func key(number int) string {
	return fmt.Sprintf("key/%08d", number)
}

// value returns a value whose first half is pseudorandom, so that it compresses as a pod does.
func value(number, bytes int) string {
	value, state := make([]byte, bytes), uint64(number)
	for at := 0; at+8 <= bytes/2; at += 8 {
		state = state*6364136223846793005 + 1
		binary.LittleEndian.PutUint64(value[at:], state)
	}
	return string(value)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func check(condition bool, problem string) {
	if !condition {
		log.Fatal(problem)
	}
}
