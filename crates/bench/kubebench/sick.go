// The operation sick-member: what clients notice while the first endpoint's member is slow. The
// caller makes it slow, and starts this program at the same time.

package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	getsPerSecond     = 100
	renewalsPerSecond = 25
	sickKeyPrefix     = keyPrefix + "sick/"
	sickKeys          = 100
	sickValueBytes    = 1000
	sickTTLSeconds    = 30
	// sickTimeout is how long a call, or the event of a put, may take before it counts as failed.
	sickTimeout = 5 * time.Second
)

// programStart is when the warm-up begins, since connecting to a slow member may take seconds.
var programStart = time.Now()

// sickReport covers the calls that were due after the warm-up. A failed call counts with the time
// until its error. Only the slow member has a watch and gets renewals.
type sickReport struct {
	PutAtSlow   latency `json:"put_at_slow"`
	GetAtSlow   latency `json:"get_at_slow"`
	PutAtOthers latency `json:"put_at_others"`
	GetAtOthers latency `json:"get_at_others"`
	WatchLag    latency `json:"watch_lag"`
	Renewal     latency `json:"renewal"`
	// FailedCalls includes the acknowledged puts whose event did not arrive in time.
	FailedCalls int `json:"failed_calls"`
}

// String formats the report for people.
func (r sickReport) String() string {
	return fmt.Sprintf("p99 at the first member: put %.1f ms, get %.1f ms, watch lag %.1f ms, renewal %.1f ms\np99 at the others: put %.1f ms, get %.1f ms\n%d calls failed\n",
		r.PutAtSlow.P99Ms, r.GetAtSlow.P99Ms, r.WatchLag.P99Ms, r.Renewal.P99Ms, r.PutAtOthers.P99Ms, r.GetAtOthers.P99Ms, r.FailedCalls)
}

// timedCall is one call of an open loop.
type timedCall struct {
	number int
	due    time.Time
	took   time.Duration
	err    error
}

// sickMember sends puts and linearizable gets to all members in turn. At the first, it also watches
// the puts and renews a lease.
func (o *operation) sickMember(ctx context.Context) error {
	lease, err := o.servers[len(o.servers)-1].Grant(ctx, sickTTLSeconds)
	if err != nil {
		return err
	}
	watching, stopWatching := context.WithCancel(ctx)
	defer stopWatching()
	events := o.server.Watch(watching, sickKeyPrefix, clientv3.WithPrefix(), clientv3.WithRev(lease.Revision+1))

	// arrivals has the time of each put's event, by the number with which its value begins.
	var arrivals sync.Map
	go func() {
		for response := range events {
			for _, event := range response.Events {
				number, _, _ := strings.Cut(string(event.Kv.Value), " ")
				arrivals.Store(number, time.Now())
			}
		}
	}()

	from := programStart.Add(o.warmUp)
	until := from.Add(o.duration)
	var puts, gets, renewals []timedCall
	var loops sync.WaitGroup
	loops.Go(func() {
		puts = openLoop(ctx, o.rate, from, until, func(ctx context.Context, number int) error {
			key := sickKeyPrefix + strconv.Itoa(number%sickKeys)
			_, err := o.servers[number%len(o.servers)].Put(ctx, key, fmt.Sprintf("%-*d", sickValueBytes, number))
			return err
		})
	})
	loops.Go(func() {
		gets = openLoop(ctx, getsPerSecond, from, until, func(ctx context.Context, number int) error {
			_, err := o.servers[number%len(o.servers)].Get(ctx, sickKeyPrefix+"0")
			return err
		})
	})
	loops.Go(func() {
		renewals = openLoop(ctx, renewalsPerSecond, from, until, func(ctx context.Context, _ int) error {
			_, err := o.server.KeepAliveOnce(ctx, lease.ID)
			return err
		})
	})
	loops.Wait()
	if len(renewals) == 0 {
		return errors.New("the load began only after --warm-up and --duration had passed")
	}

	report := &o.report.Sick
	summary := func(calls []timedCall, counts func(timedCall) bool) latency {
		var durations []time.Duration
		for _, call := range calls {
			if counts(call) {
				durations = append(durations, call.took)
				if call.err != nil {
					report.FailedCalls++
				}
			}
		}
		return summarize(durations)
	}
	atSlow := func(call timedCall) bool { return call.number%len(o.servers) == 0 }
	atOthers := func(call timedCall) bool { return !atSlow(call) }
	all := func(timedCall) bool { return true }
	report.PutAtSlow, report.PutAtOthers = summary(puts, atSlow), summary(puts, atOthers)
	report.GetAtSlow, report.GetAtOthers = summary(gets, atSlow), summary(gets, atOthers)
	report.WatchLag, report.Renewal = summary(awaitEvents(puts, &arrivals), all), summary(renewals, all)
	if report.WatchLag.Count == 0 {
		o.report.Problems = append(o.report.Problems, "no put succeeded, so the watch lag is unknown")
	}
	return nil
}

// openLoop starts calls at a fixed rate from now until `until`, whether or not earlier ones have
// returned. It returns those that were due at `from` or later, timed from when they were due.
func openLoop(ctx context.Context, rate int, from, until time.Time, call func(context.Context, int) error) []timedCall {
	start := time.Now()
	var measured []timedCall
	var mutex sync.Mutex
	var calls sync.WaitGroup
	for number := 0; ; number++ {
		due := start.Add(time.Duration(number) * time.Second / time.Duration(rate))
		if !due.Before(until) {
			break
		}
		time.Sleep(time.Until(due))
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, due.Add(sickTimeout))
			defer cancel()
			err := call(ctx, number)
			took := time.Since(due)

			mutex.Lock()
			defer mutex.Unlock()
			if !due.Before(from) {
				measured = append(measured, timedCall{number, due, took, err})
			}
		})
	}
	calls.Wait()
	return measured
}

// awaitEvents times the event of each acknowledged put, from when the put was due.
func awaitEvents(puts []timedCall, arrivals *sync.Map) []timedCall {
	var events []timedCall
	for _, put := range puts {
		if put.err != nil {
			continue
		}
		arrival, ok := arrivals.Load(strconv.Itoa(put.number))
		for !ok && time.Since(put.due) < sickTimeout {
			time.Sleep(pollInterval)
			arrival, ok = arrivals.Load(strconv.Itoa(put.number))
		}

		event := timedCall{put.number, put.due, sickTimeout, context.DeadlineExceeded}
		if ok && arrival.(time.Time).Sub(put.due) < sickTimeout {
			event.took, event.err = arrival.(time.Time).Sub(put.due), nil
		}
		events = append(events, event)
	}
	return events
}
