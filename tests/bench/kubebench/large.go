// The operations on a large store of pods.
//
// A pod's value follows from its number and --seed. A later run of kubebench can therefore verify
// every byte of a store that is larger than memory.

package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// putPods creates or overwrites all pods in batches, which fills a large store faster.
func (o *operation) putPods(ctx context.Context) error {
	largestPod := o.podBytes * 3 / 2
	return o.putInBatches(ctx, o.pods, largestPod, func(_ *writer, pod int) clientv3.Op {
		return clientv3.OpPut(podKey(pod), string(o.seededValue(pod)))
	})
}

// getPods reads and verifies random pods for the configured duration, with one client per --writers.
func (o *operation) getPods(ctx context.Context) error {
	latencies := make([][]time.Duration, o.writers)
	end := time.Now().Add(o.duration)
	var group sync.WaitGroup
	for client := range latencies {
		group.Go(func() {
			for time.Now().Before(end) {
				pod, sent := rand.IntN(o.pods), time.Now()
				response, err := o.server.Get(ctx, podKey(pod))
				latencies[client] = append(latencies[client], time.Since(sent))
				if err != nil {
					o.failures.add(err)
				} else if len(response.Kvs) != 1 || !bytes.Equal(response.Kvs[0].Value, o.seededValue(pod)) {
					o.failures.add(fmt.Errorf("%s is missing, or has the wrong value", podKey(pod)))
				}
			}
		})
	}

	group.Wait()
	o.report.Read = summarize(slices.Concat(latencies...))
	return nil
}

// verifyPods checks that the store has every pod with its value, and no other pod.
func (o *operation) verifyPods(ctx context.Context) error {
	missing := make(map[string]int, o.pods)
	for pod := range o.pods {
		missing[podKey(pod)] = pod
	}

	count, err := o.visitInPages(ctx, pods.prefix(), o.pageSize, func(kv *mvccpb.KeyValue) error {
		pod, isExpected := missing[string(kv.Key)]
		if !isExpected || !bytes.Equal(kv.Value, o.seededValue(pod)) {
			return fmt.Errorf("%s is unexpected, or has the wrong value", kv.Key)
		}
		delete(missing, string(kv.Key))
		return nil
	})
	if err != nil {
		return err
	}
	return expectCount(count, o.pods, "pods")
}

// compactUnderLoad updates pods at a fixed rate: for the configured duration, for as long as a
// compaction takes, and for that duration again. The last phase shows the effect of any work that
// the member does after it has responded. It reports the time of the compaction.
func (o *operation) compactUnderLoad(ctx context.Context) error {
	updateForDuration := func() latency {
		phase, cancel := context.WithTimeout(ctx, o.duration)
		defer cancel()
		return summarize(o.updatePods(phase))
	}

	stopMachine := measureMachine()
	o.report.WriteBefore = updateForDuration()
	o.report.MachineBusy = stopMachine()

	during, stop := context.WithCancel(ctx)
	var updating sync.WaitGroup
	updating.Go(func() { o.report.WriteDuring = summarize(o.updatePods(during)) })
	start := time.Now()
	err := o.compact(ctx)
	o.report.Seconds = time.Since(start).Seconds()
	stop()

	o.report.WriteAfter = updateForDuration()
	updating.Wait()
	return err
}

// updatePods overwrites random pods at the configured rate until ctx is done, and returns the
// latencies. A write does not wait for earlier ones, and its latency counts from when it was due.
// A write that fails counts too: otherwise, timeouts would improve the p99.
func (o *operation) updatePods(ctx context.Context) []time.Duration {
	var inFlight sync.WaitGroup
	var mutex sync.Mutex
	var latencies []time.Duration
	put := func(key, value string, due time.Time) {
		request, cancel := requestContext()
		defer cancel()
		if _, err := o.server.Put(request, key, value); err != nil {
			o.failures.add(fmt.Errorf("write of %s: %w", key, err))
		}

		mutex.Lock()
		defer mutex.Unlock()
		latencies = append(latencies, time.Since(due))
	}

	interval := time.Second / time.Duration(o.rate)
	for due := time.Now(); ; due = due.Add(interval) {
		pod := rand.IntN(o.pods)
		key, value := podKey(pod), string(o.seededValue(pod))
		inFlight.Go(func() { put(key, value, due) })
		if !sleep(ctx, time.Until(due.Add(interval))) {
			break
		}
	}

	inFlight.Wait()
	return latencies
}

// seededValue returns the value that a pod has with this --seed.
func (cfg config) seededValue(pod int) []byte {
	random := rand.New(rand.NewPCG(uint64(pod), cfg.seed))
	return payload(random, cfg.podBytes/2+random.IntN(cfg.podBytes), cfg.compressibility)
}
