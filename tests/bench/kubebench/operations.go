// Single operations, which --operation runs and times instead of the load.
//
// An operation leaves its keys in place, so that the next one can use them: "fill" creates the pods
// that "list" reads. Each read checks the number of keys, so that a member gains nothing by
// returning too few.

package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	operationTimeout = time.Hour

	// A batch stays within etcd's default limits: 128 operations and 1.5 MiB per request.
	maxBatchPuts  = 128
	maxBatchBytes = 1_000_000

	smallKeyPrefix  = keyPrefix + "keys/"
	smallValueBytes = 100

	// compactionKey is written at the revision of each compaction.
	compactionKey = keyPrefix + "compaction"
)

// operations maps the values of --operation to their functions.
var operations = map[string]func(*operation, context.Context) error{
	"fill":         (*operation).createPods,
	"list":         (*operation).listPods,
	"replay":       (*operation).replayPods,
	"put-keys":     (*operation).putKeys,
	"get-keys":     (*operation).getKeys,
	"delete-keys":  (*operation).deleteKeys,
	"hash":         (*operation).hash,
	"start-backup": (*operation).startBackup,
	"compact":      (*operation).compact,
	"paced-calls":  (*operation).pacedCalls,

	// A large store; see large.go.
	"put-pods":           (*operation).putPods,
	"get-pods":           (*operation).getPods,
	"verify-pods":        (*operation).verifyPods,
	"compact-under-load": (*operation).compactUnderLoad,

	// A store with a past; see aged.go and resume.go.
	"put-past":          (*operation).putPast,
	"put-live":          (*operation).putLive,
	"put-distinct":      (*operation).putDistinct,
	"get-busy":          reading(numbered(busyPrefix, 1), 1),
	"get-busy-old":      readingOld(numbered(busyPrefix, 1), 1),
	"list-busy":         reading(busyPrefix, busyKeys, clientv3.WithPrefix()),
	"list-busy-old":     readingOld(busyPrefix, busyKeys, clientv3.WithPrefix()),
	"list-busy-pages":   (*operation).listBusyPages,
	"list-busy-keys":    reading(busyPrefix, busyKeys, clientv3.WithPrefix(), clientv3.WithKeysOnly()),
	"count-busy":        reading(busyPrefix, busyKeys, clientv3.WithPrefix(), clientv3.WithCountOnly()),
	"poll-queue":        reading(queuePrefix, 0, clientv3.WithFirstCreate()...),
	"poll-queue-old":    (*operation).pollOldQueue,
	"lock":              (*operation).contendForLock,
	"list-leases":       (*operation).listLeases,
	"lease-ttl":         (*operation).leaseTTL,
	"watch-busy-prefix": (*operation).watchBusyPrefix,
	"watch-busy-key":    (*operation).watchBusyKey,
	"resume-watchers":   (*operation).resumeWatchers,
	"list-until-eof":    (*operation).listUntilEOF,
	"status":            (*operation).status,
	"backup":            (*operation).backup,
	"defragment":        (*operation).defragment,
}

// operation is the state of a single operation. It uses the first endpoint, except for the fills
// and paced-calls.
type operation struct {
	*load
	server apiServer
	report operationReport
}

// operationReport is the result of an operation. `kvbench compare` parses its JSON form.
type operationReport struct {
	Seconds float64 `json:"seconds"`
	// Only the operations that --repeat-for repeats have this: the number of calls in that time.
	Repetitions int `json:"repetitions,omitzero"`
	// Those and resume-watchers have this: the CPU time of all --pids in that time.
	CPUSeconds float64 `json:"cpu_seconds,omitzero"`
	// Only resume-watchers has these: the latency of another client's lists before and meanwhile.
	ListBefore latency `json:"list_before,omitzero"`
	ListDuring latency `json:"list_during,omitzero"`
	// Only compact-under-load has these: the latency of writes before, during and after the compaction,
	// and the share of all cores' time that was not idle before it.
	WriteBefore latency `json:"write_before,omitzero"`
	WriteDuring latency `json:"write_during,omitzero"`
	WriteAfter  latency `json:"write_after,omitzero"`
	MachineBusy float64 `json:"machine_busy,omitzero"`
	// Only get-pods has this: the latency of its reads.
	Read latency `json:"read,omitzero"`
	// PeakMemoryMB is the most anonymous memory that one of the --pids had resident.
	PeakMemoryMB float64 `json:"peak_memory_mb,omitzero"`
	// Only paced-calls has these, and prints them only with --json. Its failed calls are a result, not a problem.
	Calls []timedCall `json:"calls,omitzero"`
	// LeaseEnded is whether the dead client's lease ended before those calls did.
	LeaseEnded bool `json:"lease_ended,omitzero"`
	// Problems is empty if no request failed and the operation ended.
	Problems []string `json:"problems"`
}

// String formats the report for people.
func (r operationReport) String() string {
	var out strings.Builder
	fmt.Fprintf(&out, "%.3f s\n", r.Seconds)
	if r.Repetitions > 1 {
		fmt.Fprintf(&out, "%d calls\n", r.Repetitions)
	}
	if r.CPUSeconds > 0 {
		fmt.Fprintf(&out, "%.2f s of CPU time\n", r.CPUSeconds)
	}
	if r.ListBefore.Count > 0 {
		fmt.Fprintf(&out, "median of another client's lists: %.1f ms before, %.1f ms meanwhile\n", r.ListBefore.P50Ms, r.ListDuring.P50Ms)
	}
	if r.WriteBefore.Count > 0 {
		fmt.Fprintf(&out, "p99 of writes: %.1f ms before the compaction, %.1f ms during it\n", r.WriteBefore.P99Ms, r.WriteDuring.P99Ms)
	}
	for _, problem := range r.Problems {
		fmt.Fprintf(&out, "FAILED: %s\n", problem)
	}
	return out.String()
}

// runOperation runs and times cfg.operation. The time does not include connecting.
func runOperation(cfg config, servers []apiServer) (operationReport, error) {
	l := &load{config: cfg, servers: servers, epoch: time.Now()}
	o := &operation{load: l, server: servers[0]}
	ctx, cancel := context.WithTimeout(context.Background(), operationTimeout)
	defer cancel()

	stopMeasuring := measureProcesses(cfg.pids)
	start := time.Now()
	if err := operations[cfg.operation](o, ctx); err != nil {
		return operationReport{}, fmt.Errorf("%s failed: %w", cfg.operation, err)
	}
	// An operation that has a preparatory phase sets its own time.
	if o.report.Seconds == 0 {
		o.report.Seconds = time.Since(start).Seconds()
	}

	_, peakBytes, err := stopMeasuring()
	o.report.PeakMemoryMB = float64(peakBytes) / 1e6
	o.report.Problems = append(l.failures.problems(), o.report.Problems...)
	return o.report, err
}

// measure reports the time and the members' CPU time of the work alone, without its preparation.
func (o *operation) measure(work func() error) error {
	before, beforeErr := cpuTimes(o.pids)
	start := time.Now()
	err := work()
	o.report.Seconds = time.Since(start).Seconds()

	after, afterErr := cpuTimes(o.pids)
	for i := range after {
		o.report.CPUSeconds += (after[i] - before[i]).Seconds()
	}
	return cmp.Or(err, beforeErr, afterErr)
}

// repeat measures a call that is made once, and then again until --repeat-for has passed.
func (o *operation) repeat(call func() error) error {
	return o.measure(func() error {
		for start := time.Now(); o.report.Repetitions == 0 || time.Since(start) < o.repeatFor; o.report.Repetitions++ {
			if err := call(); err != nil {
				return err
			}
		}
		return nil
	})
}

func operationNames() string {
	return strings.Join(slices.Sorted(maps.Keys(operations)), ", ")
}

// createPods creates each pod in its own transaction, as the API server does.
func (o *operation) createPods(context.Context) error {
	return o.fill(newWriters(o.load))
}

// listPods reads all pods in pages, at one revision.
func (o *operation) listPods(ctx context.Context) error {
	count, err := o.listInPages(ctx, pods.prefix(), o.pageSize)
	if err != nil {
		return err
	}
	return expectCount(count, o.pods, "pods")
}

// listInPages reads a prefix at one revision, and returns its number of keys.
func (o *operation) listInPages(ctx context.Context, prefix string, pageSize int) (int, error) {
	return o.visitInPages(ctx, prefix, pageSize, func(*mvccpb.KeyValue) error { return nil })
}

// visitInPages is like listInPages, but also calls visit for each key. It stops at the first error.
func (o *operation) visitInPages(ctx context.Context, prefix string, pageSize int, visit func(*mvccpb.KeyValue) error) (int, error) {
	from := prefix
	end := clientv3.GetPrefixRangeEnd(from)
	var revision int64
	var count int
	for {
		page, err := o.server.Get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(int64(pageSize)), clientv3.WithRev(revision))
		if err != nil {
			return 0, err
		}

		for _, kv := range page.Kvs {
			if err := visit(kv); err != nil {
				return 0, err
			}
		}
		count += len(page.Kvs)
		if !page.More || len(page.Kvs) == 0 {
			return count, nil
		}

		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		if revision == 0 {
			revision = page.Header.Revision
		}
	}
}

// replayPods watches the pods from the first revision, until it has an event for each.
func (o *operation) replayPods(ctx context.Context) error {
	var count int
	for response := range o.server.Watch(ctx, pods.prefix(), clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := response.Err(); err != nil {
			return err
		}
		count += len(response.Events)
		if count >= o.pods {
			break
		}
	}
	return expectCount(count, o.pods, "pods")
}

// putKeys writes numbered keys, in batches.
func (o *operation) putKeys(ctx context.Context) error {
	return o.putInBatches(ctx, o.keys, o.valueBytes, func(w *writer, number int) clientv3.Op {
		return clientv3.OpPut(numbered(smallKeyPrefix, number), w.value(o.valueBytes))
	})
}

// getKeys reads all numbered keys with one request.
func (o *operation) getKeys(ctx context.Context) error {
	response, err := o.server.Get(ctx, smallKeyPrefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	return expectCount(len(response.Kvs), o.keys, "keys")
}

// deleteKeys deletes all numbered keys with one request.
func (o *operation) deleteKeys(ctx context.Context) error {
	response, err := o.server.Delete(ctx, smallKeyPrefix, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	return expectCount(int(response.Deleted), o.keys, "keys")
}

// hash hashes the whole history.
func (o *operation) hash(ctx context.Context) error {
	return o.repeat(func() error {
		_, err := o.server.HashKV(ctx, o.server.endpoint, 0)
		return err
	})
}

// startBackup requests a backup, and abandons it after its first byte.
func (o *operation) startBackup(ctx context.Context) error {
	response, err := o.server.SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	defer response.Snapshot.Close()

	_, err = io.ReadFull(response.Snapshot, make([]byte, 1))
	return err
}

// compact discards the whole history, and waits until the member has removed it.
func (o *operation) compact(ctx context.Context) error {
	// A compaction keeps the deletions of its own revision, so it needs a later one.
	response, err := o.server.Put(ctx, compactionKey, "")
	if err != nil {
		return err
	}
	_, err = o.server.Compact(ctx, response.Header.Revision, clientv3.WithCompactPhysical())
	return err
}

// putInBatches sends count puts with values of at most valueBytes, in transactions that are as
// large as possible. Each writer has one in flight. It stops at the first failure.
func (o *operation) putInBatches(ctx context.Context, count, valueBytes int, put func(w *writer, number int) clientv3.Op) error {
	batchPuts := min(max(maxBatchBytes/valueBytes, 1), maxBatchPuts)
	var batches atomic.Int64
	var group sync.WaitGroup
	for _, w := range newWriters(o.load) {
		group.Go(func() {
			for o.failures.count.Load() == 0 {
				first := int(batches.Add(1)-1) * batchPuts
				if first >= count {
					return
				}

				var batch []clientv3.Op
				for number := first; number < min(first+batchPuts, count); number++ {
					batch = append(batch, put(w, number))
				}
				if _, err := w.server.Txn(ctx).Then(batch...).Commit(); err != nil {
					o.failures.add(err)
				}
			}
		})
	}

	group.Wait()
	return o.failures.first
}

// expectCount compares a number of keys with the flag that tells how many the store has.
func expectCount(got, want int, flag string) error {
	if got != want {
		return fmt.Errorf("got %d keys, but --%s is %d", got, flag, want)
	}
	return nil
}
