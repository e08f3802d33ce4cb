// The objects of the load, and the writers that change them.

package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// keyPrefix is not /registry/, so that a mistaken run does not overwrite Kubernetes objects.
	keyPrefix  = "/kubebench/"
	namespaces = 500

	leaseBytes = 500
	eventBytes = 700

	// The mix of writes, in percent. The remaining 32 % update a pod, or recreate a deleted one.
	leasePercent     = 50
	eventPercent     = 15
	podDeletePercent = 3

	// A value consists of blocks that each start with random bytes and end with text.
	blockBytes = 128
	// The first bytes of a value hold the time at which it was sent.
	timestampBytes = 8

	managedFields = `"f:status":{"f:conditions":{".":{},"f:lastProbeTime":{}}},`
)

var repetitiveText = strings.Repeat(managedFields, 2+blockBytes/len(managedFields))

// resource is a kind of Kubernetes object.
type resource string

const (
	pods   resource = "pods"
	leases resource = "leases"
	events resource = "events"
)

var resources = []resource{pods, leases, events}

func (r resource) prefix() string {
	return keyPrefix + string(r) + "/"
}

// writer has one write in flight. It owns the pods and nodes whose number equals its id modulo the
// number of writers, so its transactions never conflict with those of other writers.
type writer struct {
	load   *load
	id     int
	server apiServer
	random *rand.Rand
	// revisions holds the mod revision of each pod and node lease, or 0 if it does not exist.
	revisions map[string]int64
	// changes and latencies record the acknowledged writes of the latest call of churn.
	changes   map[resource][]change
	latencies []time.Duration
}

func newWriters(l *load) []*writer {
	writers := make([]*writer, l.writers)
	for id := range writers {
		writers[id] = newWriter(l, id)
	}
	return writers
}

func newWriter(l *load, id int) *writer {
	return &writer{
		load:      l,
		id:        id,
		server:    l.servers[id%len(l.servers)],
		random:    rand.New(rand.NewPCG(uint64(id), 0)),
		revisions: map[string]int64{},
	}
}

// fill creates the writer's pods. It stops once any writer has failed.
func (w *writer) fill() {
	for pod := w.id; pod < w.load.pods && w.load.failures.count.Load() == 0; pod += w.load.writers {
		if _, err := w.commit(pods, clientv3.OpPut(podKey(pod), w.podValue())); err != nil {
			w.load.failures.add(err)
		}
	}
}

// churn writes until ctx is done.
//
// At a fixed rate, latency counts from when a write was due. Otherwise a stall would delay only the
// writes in flight, and hide the wait of all those behind them (coordinated omission).
func (w *writer) churn(ctx context.Context, start time.Time) {
	w.changes, w.latencies = map[resource][]change{}, nil
	for number := w.id; ctx.Err() == nil; number += w.load.writers {
		due := time.Now()
		if w.load.rate > 0 {
			due = start.Add(time.Duration(float64(number) / float64(w.load.rate) * float64(time.Second)))
			if !sleep(ctx, time.Until(due)) {
				return
			}
		}
		kind, op := w.nextWrite()
		made, err := w.commit(kind, op)
		if err != nil {
			w.load.failures.add(err)
			continue
		}
		w.latencies = append(w.latencies, time.Since(due))
		if made != nil {
			w.changes[kind] = append(w.changes[kind], *made)
		}
	}
}

// nextWrite draws a write from the mix.
func (w *writer) nextWrite() (resource, clientv3.Op) {
	switch draw := w.random.IntN(100); {
	case draw < leasePercent:
		key := fmt.Sprintf("%skube-node-lease/node-%d", leases.prefix(), w.pickOwned(w.load.nodes))
		return leases, clientv3.OpPut(key, w.value(leaseBytes))
	case draw < leasePercent+eventPercent:
		key := fmt.Sprintf("%sns-%03d/pod.%016x", events.prefix(), w.random.IntN(namespaces), w.random.Uint64())
		return events, clientv3.OpPut(key, w.value(eventBytes), clientv3.WithLease(w.load.eventLease))
	case draw < leasePercent+eventPercent+podDeletePercent:
		return pods, clientv3.OpDelete(podKey(w.pickOwned(w.load.pods)))
	default:
		return pods, clientv3.OpPut(podKey(w.pickOwned(w.load.pods)), w.podValue())
	}
}

// commit applies op if the object still has the revision that the writer knows, as the API server
// does. It returns the change that watchers must see, or nil if op deleted a missing object.
func (w *writer) commit(kind resource, op clientv3.Op) (*change, error) {
	key := string(op.KeyBytes())
	known := w.revisions[key]
	ctx, cancel := requestContext()
	defer cancel()
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", known)
	response, err := w.server.Txn(ctx).If(unchanged).Then(op).Else(clientv3.OpGet(key)).Commit()
	if err != nil {
		return nil, fmt.Errorf("write of %s on %s: %w", key, w.server.endpoint, err)
	}
	if !response.Succeeded {
		w.revisions[key] = 0
		for _, result := range response.Responses {
			for _, current := range result.GetResponseRange().GetKvs() {
				w.revisions[key] = current.ModRevision
			}
		}
		return nil, fmt.Errorf("%s has revision %d instead of %d; is another kubebench running?", key, w.revisions[key], known)
	}
	w.load.acknowledged.Add(1)
	switch {
	case op.IsDelete() && known == 0:
		return nil, nil
	case op.IsDelete():
		delete(w.revisions, key)
	case kind != events: // An event is never written again.
		w.revisions[key] = response.Header.Revision
	}
	return &change{
		revision: response.Header.Revision,
		previous: known,
		checksum: checksum(op.KeyBytes(), op.ValueBytes()),
		deleted:  op.IsDelete(),
	}, nil
}

// pickOwned returns the number of a random object that the writer owns, out of count objects.
func (w *writer) pickOwned(count int) int {
	owned := (count - w.id + w.load.writers - 1) / w.load.writers
	return w.id + w.random.IntN(owned)*w.load.writers
}

func (w *writer) podValue() string {
	return w.value(w.load.podBytes/2 + w.random.IntN(w.load.podBytes))
}

// value returns a value that starts with the current time, from which watchers compute their lag.
func (w *writer) value(size int) string {
	value := payload(w.random, size, w.load.compressibility)
	binary.BigEndian.PutUint64(value, uint64(time.Since(w.load.epoch)))
	return string(value)
}

// payload returns size bytes, of which the given fraction is repetitive text and the rest is random.
func payload(random *rand.Rand, size int, compressibility float64) []byte {
	randomBytes := int(math.Round(blockBytes * (1 - compressibility)))
	value := make([]byte, 0, size+blockBytes)
	for len(value) < size {
		textStart := len(value) + randomBytes
		for len(value) < textStart {
			value = binary.LittleEndian.AppendUint64(value, random.Uint64())
		}
		text := repetitiveText[textStart%len(managedFields):]
		value = append(value[:textStart], text[:blockBytes-randomBytes]...)
	}
	return value[:size]
}

// podKey scatters the pods over the keyspace, as generated names do. Multiplying by an odd number
// keeps the names distinct.
func podKey(pod int) string {
	return fmt.Sprintf("%sns-%03d/pod-%08x", pods.prefix(), pod%namespaces, uint32(pod)*0x85ebca6b)
}
