package main

import (
	"bytes"
	"compress/flate"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func changesAt(revisions ...int64) []change {
	var changes []change
	for _, revision := range revisions {
		changes = append(changes, change{revision: revision})
	}
	return changes
}

// expectError requires an error that contains want, or no error if want is empty.
func expectError(t *testing.T, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}

func TestVerifyAcceptsOnlyTheAcknowledgedChanges(t *testing.T) {
	for _, test := range []struct {
		name        string
		received    []change
		hadFailures bool
		want        string
	}{
		{"complete", changesAt(2, 4, 6), false, ""},
		{"nothing", nil, false, "missed revision 2"},
		{"gap", changesAt(2, 6), false, "missed revision 4"},
		{"truncated", changesAt(2, 4), false, "missed revision 6"},
		{"duplicate", changesAt(2, 4, 6, 6), false, "revision 6 twice"},
		{"reordered", changesAt(2, 6, 4), false, "revision 4 after revision 6"},
		{"invented", changesAt(2, 3, 4, 6), false, "revision 3, which no writer wrote"},
		{"wrong value", append(changesAt(2, 4), change{revision: 6, checksum: 1}), false, "checksum:1"},
		{"wrong previous value", append(changesAt(2, 4), change{revision: 6, previous: 1}), false, "previous:1"},
		{"wrong type", append(changesAt(2, 4), change{revision: 6, deleted: true}), false, "deleted:true"},
		{"failed writes were applied", changesAt(2, 3, 4, 6, 7), true, ""},
		{"failed writes excuse no gap", changesAt(2, 3, 6), true, "missed revision 4"},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := watcher{received: test.received}
			expectError(t, w.verify(changesAt(2, 4, 6), test.hadFailures), test.want)
		})
	}
}

func TestAWatchMustReachTheMarker(t *testing.T) {
	put := func(key string) clientv3.WatchResponse {
		kv := &mvccpb.KeyValue{Key: []byte(key), ModRevision: 2}
		return clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: kv}}}
	}
	watch := func(ctx context.Context, last clientv3.WatchResponse) error {
		responses := make(chan clientv3.WatchResponse, 2)
		responses <- put("a")
		responses <- last
		close(responses)
		w := watcher{kind: pods}
		w.err = w.receive(ctx, responses, time.Now())
		return w.verify([]change{{revision: 2, checksum: checksum([]byte("a"), nil)}}, false)
	}
	ctx, cancel := context.WithCancelCause(t.Context())
	expectError(t, watch(ctx, put(pods.marker())), "")
	expectError(t, watch(ctx, clientv3.WatchResponse{}), "closed")
	expectError(t, watch(ctx, clientv3.WatchResponse{CompactRevision: 3}), "compacted")
	cancel(errors.New("still behind"))
	expectError(t, watch(ctx, clientv3.WatchResponse{}), "ended after 1 of 1 events: still behind")
}

func TestTheReportNamesTheWatcherThatMissedAWrite(t *testing.T) {
	writers := []*writer{
		{changes: map[resource][]change{pods: changesAt(3), leases: changesAt(4)}},
		{changes: map[resource][]change{pods: changesAt(2)}},
	}
	var result report
	result.addWatchers([]*watcher{
		{kind: pods, endpoint: "a:1", received: changesAt(2, 3)},
		{kind: pods, endpoint: "b:1", received: changesAt(2)},
		{kind: leases, endpoint: "b:1", received: changesAt(4)},
	}, writers)
	want := "FAILED: the watcher of pods on b:1 missed revision 3\n"
	if len(result.Problems) != 1 || !strings.HasSuffix(result.String(), want) {
		t.Errorf("got report:\n%vwant only %q", result, want)
	}
}

func TestTheReportCountsCancelledWatchers(t *testing.T) {
	var result report
	result.addWatchers([]*watcher{{kind: pods}, {kind: pods, err: errors.New("compacted")}}, nil)
	if result.CancelledWatchers != 1 {
		t.Errorf("got %d cancelled watchers, want 1", result.CancelledWatchers)
	}
}

func TestValuesCompressAsConfigured(t *testing.T) {
	const size = 100_001
	for _, compressibility := range []float64{0, 0.3, 0.5, 1} {
		value := payload(rand.New(rand.NewPCG(1, 1)), size, compressibility)
		var compressed bytes.Buffer
		compressor, _ := flate.NewWriter(&compressed, flate.DefaultCompression)
		compressor.Write(value)
		compressor.Close()
		saved := 1 - float64(compressed.Len())/size
		if len(value) != size || math.Abs(saved-compressibility) > 0.05 {
			t.Errorf("compressibility %v: %d bytes shrink by %.2f", compressibility, len(value), saved)
		}
	}
}

func TestQuantilesUseTheNearestRank(t *testing.T) {
	var durations []time.Duration
	for ms := 1000; ms > 0; ms-- {
		durations = append(durations, time.Duration(ms)*time.Millisecond)
	}
	if got, want := summarize(durations), (latency{1000, 500, 990, 999, 1000}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestInvalidFlagsAreNamed(t *testing.T) {
	for args, want := range map[string]string{
		"":                               "",
		"--compressibility 1.5":          "--compressibility is 1.5, but must be from 0 to 1",
		"--compressibility NaN":          "--compressibility is NaN",
		"--rate -1":                      "--rate is -1",
		"--duration 0":                   "--duration is 0s",
		"--pods 95":                      "at least --writers (96)",
		"--endpoints ,":                  "--endpoints is empty",
		"--cert a":                       "--cert and --key",
		"--pids a":                       "not a process id",
		"--pids 0":                       "running processes",
		"--operation list":               "",
		"--operation lost":               "must be one of backup, compact, ",
		"--operation compact-under-load": "needs a --rate",
		"--operation put-past":           "",
		"--versions 10":                  "--versions is 10",
		"fill":                           "unexpected argument",
	} {
		_, err := parseFlags(strings.Fields(args))
		expectError(t, err, want)
	}
}

func TestEveryBusyKeyHasOneLargeVersionInTwenty(t *testing.T) {
	w := newWriter(&load{servers: make([]apiServer, 1)}, 0)
	large := map[string]int{}
	for _, put := range w.busyVersions(0, largeEvery*busyKeys) {
		if len(put.ValueBytes()) == largeValueBytes {
			large[string(put.KeyBytes())]++
		}
	}
	for number := range busyKeys {
		if count := large[numbered(busyPrefix, number)]; count != 1 {
			t.Fatalf("key %d has %d large versions, want 1", number, count)
		}
	}
}

func TestAResumedWatcherMustReceiveItsChange(t *testing.T) {
	want := &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 5}
	await := func(response clientv3.WatchResponse) error {
		responses := make(chan clientv3.WatchResponse, 1)
		responses <- response
		return awaitChange(responses, want)
	}
	earlier := &mvccpb.KeyValue{Key: []byte("a"), ModRevision: 4}
	expectError(t, await(clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: want}}}), "")
	expectError(t, await(clientv3.WatchResponse{Events: []*clientv3.Event{{Kv: earlier}}}), "another change")
	expectError(t, await(clientv3.WatchResponse{}), "0 events")
	expectError(t, await(clientv3.WatchResponse{CompactRevision: 3}), "compacted")
}

func TestAnOpenLoopDoesNotWaitForCalls(t *testing.T) {
	// No call returns before the last one has begun, which a closed loop would never reach.
	last := make(chan struct{})
	clients := pacedClients{duration: 100 * time.Millisecond, pinned: make([]apiServer, 3)}
	calls := clients.openLoop(context.Background(), "put", 100, func(_ context.Context, _ apiServer, number int) error {
		if number == 9 {
			close(last)
		}
		<-last
		return nil
	})
	if len(calls) != 10 {
		t.Errorf("got %d calls, want 10", len(calls))
	}
}

func TestAnAcknowledgedPutWithoutATimelyEventFails(t *testing.T) {
	var arrivals sync.Map
	arrivals.Store(pacedKey(0), time.UnixMilli(1000))
	arrivals.Store(pacedKey(1), time.UnixMilli(0).Add(2*callTimeout))
	puts := []timedCall{{number: 0}, {number: 1}, {number: 2}, {number: 3, Failed: true}}

	events := awaitEvents(puts, 0, &arrivals)
	if len(events) != 3 || events[0].TookMs != 1000 || events[0].Failed || !events[1].Failed || !events[2].Failed {
		t.Errorf("got %v, want one event after 1s and two failures", events)
	}
}
