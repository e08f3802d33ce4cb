// The operation paced-calls: the clients of the fault matrix, which injects its faults meanwhile.

package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	getsPerSecond     = 30
	renewalsPerSecond = 9
	pacedKeyPrefix    = keyPrefix + "paced/"
	deadClientKey     = keyPrefix + "dead-client"
	deadTTLSeconds    = 15
	// The renewed lease outlasts any outage, so that its renewals fail only during one.
	liveTTLSeconds = 60
	// callTimeout is how long a call, or the event of an acknowledged put, may take.
	callTimeout = 5 * time.Second
	// verifyTimeout is how long the cluster may take to recover after the last call.
	verifyTimeout = time.Minute
	// redialDelay replaces gRPC's exponential backoff. With that backoff, a client can take ten
	// seconds to notice that a member is back, which would be blamed on the member.
	redialDelay = 250 * time.Millisecond
)

// timedCall is one call of an open loop, or the event of a put. It is timed from when it was due.
type timedCall struct {
	Kind string `json:"kind"`
	// Member is the member to which the client is pinned, or nil if the client knows all endpoints.
	Member *int  `json:"member"`
	DueMs  int64 `json:"due_ms"`
	TookMs int64 `json:"took_ms"`
	Failed bool  `json:"failed"`
	number int
}

// pacedClients are the clients that share the calls of paced-calls.
type pacedClients struct {
	// balanced knows all endpoints, as etcd's maintainers recommend. It sends half of the calls.
	balanced apiServer
	// pinned has one client for each member. They take turns to send the other half.
	pinned   []apiServer
	duration time.Duration
}

func connectPaced(cfg config) (*pacedClients, error) {
	options, err := clientOptions(cfg)
	if err != nil {
		return nil, err
	}
	options.DialOptions = append(options.DialOptions, grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: redialDelay, Multiplier: 1, MaxDelay: redialDelay},
		MinConnectTimeout: connectTimeout,
	}))

	clients := &pacedClients{duration: cfg.duration}
	for _, endpoint := range cfg.endpoints {
		options.Endpoints = []string{endpoint}
		client, err := clientv3.New(options)
		if err != nil {
			return nil, err
		}
		clients.pinned = append(clients.pinned, apiServer{client, endpoint})
	}
	options.Endpoints = cfg.endpoints
	clients.balanced.Client, err = clientv3.New(options)
	return clients, err
}

// sender returns the client that sends the call with this number, and the member to which that
// client is pinned, if any.
func (c *pacedClients) sender(number int) (apiServer, *int) {
	if number%2 == 0 {
		return c.balanced, nil
	}
	member := number / 2 % len(c.pinned)
	return c.pinned[member], &member
}

// pacedCalls sends puts, linearizable gets and lease renewals, and watches the puts at each member.
// Failed calls are a result. A lost write, or a lease that never ends, is a problem.
func (o *operation) pacedCalls(ctx context.Context) error {
	clients, err := connectPaced(o.config)
	if err != nil {
		return err
	}
	live, err := o.server.Grant(ctx, liveTTLSeconds)
	if err != nil {
		return err
	}
	earliestEnd := time.Now().Add(deadTTLSeconds * time.Second)
	dead, err := o.server.Grant(ctx, deadTTLSeconds)
	if err != nil {
		return err
	}
	if _, err := o.server.Put(ctx, deadClientKey, "", clientv3.WithLease(dead.ID)); err != nil {
		return err
	}

	// For each member, the time of each key's event.
	arrivals := make([]sync.Map, len(clients.pinned))
	for member, server := range clients.pinned {
		events := server.Watch(ctx, pacedKeyPrefix, clientv3.WithPrefix(), clientv3.WithRev(live.Revision+1))
		go func() {
			for response := range events {
				for _, event := range response.Events {
					arrivals[member].Store(string(event.Kv.Key), time.Now())
				}
			}
		}()
	}

	fmt.Fprintln(os.Stderr, "the calls begin")
	var checksums sync.Map
	var hasEnded, hasEndedEarly atomic.Bool
	var puts, gets, renewals []timedCall
	var loops sync.WaitGroup
	loops.Go(func() {
		puts = clients.openLoop(ctx, "put", o.rate, func(ctx context.Context, server apiServer, number int) error {
			value := make([]byte, o.podBytes)
			rand.Read(value)
			_, err := server.Put(ctx, pacedKey(number), string(value))
			if err == nil {
				checksums.Store(pacedKey(number), crc32.ChecksumIEEE(value))
			}
			return err
		})
	})
	loops.Go(func() {
		gets = clients.openLoop(ctx, "get", getsPerSecond, func(ctx context.Context, server apiServer, _ int) error {
			response, err := server.Get(ctx, deadClientKey)
			if err == nil && response.Count == 0 && !hasEnded.Swap(true) {
				hasEndedEarly.Store(time.Now().Before(earliestEnd))
			}
			return err
		})
	})
	loops.Go(func() {
		renewals = clients.openLoop(ctx, "renewal", renewalsPerSecond, func(ctx context.Context, server apiServer, _ int) error {
			_, err := server.KeepAliveOnce(ctx, live.ID)
			return err
		})
	})
	loops.Wait()
	o.report.LeaseEnded = hasEnded.Load()
	if hasEndedEarly.Load() {
		o.report.Problems = append(o.report.Problems, "a lease has ended before its TTL")
	}

	o.report.Calls = append(append(gets, renewals...), puts...)
	for member := range clients.pinned {
		o.report.Calls = append(o.report.Calls, awaitEvents(puts, member, &arrivals[member])...)
	}

	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	for member, server := range clients.pinned {
		if err := verify(ctx, server, &checksums, &arrivals[member]); err != nil {
			o.report.Problems = append(o.report.Problems, fmt.Sprintf("%s: %v", server.endpoint, err))
		}
	}
	return nil
}

func pacedKey(number int) string {
	return pacedKeyPrefix + strconv.Itoa(number)
}

// openLoop starts calls at a fixed rate, whether or not earlier ones have returned.
func (c *pacedClients) openLoop(ctx context.Context, kind string, rate int, call func(context.Context, apiServer, int) error) []timedCall {
	start := time.Now()
	measured := make([]timedCall, c.duration*time.Duration(rate)/time.Second)
	var calls sync.WaitGroup
	for number := range measured {
		due := start.Add(time.Duration(number) * time.Second / time.Duration(rate))
		time.Sleep(time.Until(due))
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, due.Add(callTimeout))
			defer cancel()
			client, member := c.sender(number)
			err := call(ctx, client, number)
			measured[number] = timedCall{kind, member, due.UnixMilli(), time.Since(due).Milliseconds(), err != nil, number}
		})
	}
	calls.Wait()
	return measured
}

// awaitEvents times the event of each acknowledged put at one member, from the acknowledgement.
func awaitEvents(puts []timedCall, member int, arrivals *sync.Map) []timedCall {
	var events []timedCall
	for _, put := range puts {
		if put.Failed {
			continue
		}
		due := time.UnixMilli(put.DueMs + put.TookMs)
		arrival, ok := arrivals.Load(pacedKey(put.number))
		for !ok && time.Since(due) < callTimeout {
			time.Sleep(pollInterval)
			arrival, ok = arrivals.Load(pacedKey(put.number))
		}

		took := callTimeout
		if ok {
			took = min(max(arrival.(time.Time).Sub(due), 0), callTimeout)
		}
		events = append(events, timedCall{"event", &member, due.UnixMilli(), took.Milliseconds(), took == callTimeout, put.number})
	}
	return events
}

// verify waits until the member accepts a put and the dead client's lease has ended. It then checks
// that the member has every acknowledged value, and has delivered its event.
func verify(ctx context.Context, server apiServer, checksums, arrivals *sync.Map) error {
	for {
		_, putErr := server.Put(ctx, keyPrefix+"last", "")
		response, err := server.Get(ctx, deadClientKey)
		if putErr == nil && err == nil && response.Count == 0 {
			break
		}
		if ctx.Err() != nil {
			return fmt.Errorf("the member does not serve, or the dead client's lease has not ended: %w", ctx.Err())
		}
		time.Sleep(10 * pollInterval)
	}

	// That read was linearizable, so the member has applied all acknowledged puts.
	stored := map[string]uint32{}
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(pacedKeyPrefix))
	for from, more := pacedKeyPrefix, true; more; {
		page, err := server.Get(ctx, from, end, clientv3.WithLimit(100), clientv3.WithSerializable())
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			stored[string(kv.Key)] = crc32.ChecksumIEEE(kv.Value)
			from = string(kv.Key) + "\x00"
		}
		more = page.More
	}
	for key, checksum := range checksums.Range {
		if stored[key.(string)] != checksum {
			return fmt.Errorf("the acknowledged value of %s is lost", key)
		}
		for _, ok := arrivals.Load(key); !ok; _, ok = arrivals.Load(key) {
			if ctx.Err() != nil {
				return fmt.Errorf("the event of %s is lost", key)
			}
			time.Sleep(pollInterval)
		}
	}
	return nil
}
