// The phases of a run, and the lists and compactions that accompany the writes.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	connectTimeout = 5 * time.Second
	requestTimeout = 30 * time.Second
	// drainTimeout is how long watchers may take to catch up after the last write.
	drainTimeout = 30 * time.Second

	// compactionWindow is how long the writes are measured before a compaction, and for at least how
	// long from its start. A member may still be rewriting its files after it has responded.
	compactionWindow = 10 * time.Second

	podsPerPage = 500
	// eventTTLSeconds is the TTL of the lease that the API server attaches to events.
	eventTTLSeconds = 3660
)

// apiServer is a client that is connected to one member.
type apiServer struct {
	*clientv3.Client
	endpoint string
}

// load is the state that the goroutines of a run share.
type load struct {
	config
	servers []apiServer
	// All of watching watch every resource, and those of listing take turns to list the pods.
	watching, listing []apiServer
	eventLease        clientv3.LeaseID
	// epoch is the origin of the timestamps in values.
	epoch time.Time
	// acknowledged counts successful writes, for the progress bar.
	acknowledged atomic.Int64
	failures     failures
}

// failures counts failed requests and keeps the first error.
type failures struct {
	count atomic.Int64
	// first may be read once all requests have returned.
	first error
}

func (f *failures) add(err error) {
	if f.count.Add(1) == 1 {
		f.first = err
	}
}

// problems describes the failures for a report. It may be called once all requests have returned.
func (f *failures) problems() []string {
	if f.first == nil {
		return []string{}
	}
	return []string{fmt.Sprintf("%d requests failed, the first: %v", f.count.Load(), f.first)}
}

// clientOptions returns the options of every client, without endpoints.
func clientOptions(cfg config) (options clientv3.Config, err error) {
	options = clientv3.Config{DialTimeout: connectTimeout, Logger: zap.NewNop()}
	if cfg.cacert != "" || cfg.cert != "" {
		files := transport.TLSInfo{TrustedCAFile: cfg.cacert, CertFile: cfg.cert, KeyFile: cfg.key}
		if options.TLS, err = files.ClientConfig(); err != nil {
			return options, fmt.Errorf("cannot load the TLS files: %w", err)
		}
	}
	return options, nil
}

// connect opens one client per endpoint, and checks that each member serves reads.
func connect(cfg config, endpoints []string) ([]apiServer, error) {
	options, err := clientOptions(cfg)
	if err != nil {
		return nil, err
	}
	var servers []apiServer
	for _, endpoint := range endpoints {
		options.Endpoints = []string{endpoint}
		client, err := clientv3.New(options)
		if err == nil {
			ctx, cancel := context.WithTimeout(context.Background(), connectTimeout)
			_, err = client.Get(ctx, keyPrefix)
			cancel()
		}
		if err != nil {
			return nil, fmt.Errorf("cannot read from %s: %w; check that the member is running, and whether it needs --cacert, --cert and --key", endpoint, err)
		}
		servers = append(servers, apiServer{client, endpoint})
	}
	return servers, nil
}

// run fills the store, runs the load and verifies the watchers. It returns an error if there is
// nothing to report. Failures during the load are part of the report.
func run(cfg config, servers []apiServer) (report, error) {
	l := &load{config: cfg, servers: servers, epoch: time.Now()}
	l.watching, l.listing = servers, servers[len(servers)-1:]
	if cfg.readers != nil {
		readers, err := connect(cfg, cfg.readers)
		if err != nil {
			return report{}, err
		}
		l.watching, l.listing = readers, readers
	}
	if err := l.prepare(); err != nil {
		return report{}, err
	}
	writers := newWriters(l)
	if err := l.fill(writers); err != nil {
		return report{}, err
	}
	history, err := l.writeHistory(writers, cfg.warmUp+cfg.history)
	if err != nil {
		return report{}, err
	}
	if err := awaitQuiet(cfg.pids); err != nil {
		return report{}, err
	}

	result, err := l.measureWrites(writers, l.listAndCompact)
	if err == nil && cfg.history > 0 {
		err = l.compactHistory(writers, history, &result)
	}
	result.Problems = append(result.Problems, l.failures.problems()...)
	return result, err
}

// prepare deletes the keys of an earlier run and grants the lease for events.
func (l *load) prepare() error {
	ctx, cancel := requestContext()
	defer cancel()
	if _, err := l.servers[0].Delete(ctx, keyPrefix, clientv3.WithPrefix()); err != nil {
		return fmt.Errorf("cannot delete the keys under %s: %w", keyPrefix, err)
	}
	lease, err := l.servers[0].Grant(ctx, eventTTLSeconds)
	if err != nil {
		return fmt.Errorf("cannot grant a lease: %w", err)
	}
	l.eventLease = lease.ID
	return nil
}

// fill creates all pods. It stops at the first failure.
func (l *load) fill(writers []*writer) error {
	defer showProgress("fill", func() (float64, string) {
		created := l.acknowledged.Load()
		return float64(created) / float64(l.pods), fmt.Sprintf("%d of %d pods", created, l.pods)
	})()
	var group sync.WaitGroup
	for _, w := range writers {
		group.Go(w.fill)
	}
	group.Wait()
	if l.failures.first != nil {
		return fmt.Errorf("cannot create the pods: %w", l.failures.first)
	}
	return nil
}

// writeHistory sends unmeasured writes at full speed, and returns the revision after them.
func (l *load) writeHistory(writers []*writer, count int) (int64, error) {
	var group sync.WaitGroup
	for _, w := range writers {
		group.Go(func() {
			for number := w.id; number < count && l.failures.count.Load() == 0; number += l.writers {
				if _, err := w.commit(w.nextWrite()); err != nil {
					l.failures.add(err)
				}
			}
		})
	}
	group.Wait()
	if l.failures.first != nil {
		return 0, fmt.Errorf("cannot write the history: %w", l.failures.first)
	}
	return l.servers[0].revision()
}

// measureWrites runs the writers and the watchers until meanwhile returns, and verifies the watchers.
// The report of meanwhile is completed with their figures.
func (l *load) measureWrites(writers []*writer, meanwhile func() report) (report, error) {
	watchers, err := startWatchers(l)
	if err != nil {
		return report{}, err
	}
	stopProcesses, stopMachine := measureProcesses(l.pids), measureMachine()

	start := time.Now()
	ctx, cancel := context.WithCancel(context.Background())
	var writing sync.WaitGroup
	for _, w := range writers {
		writing.Go(func() { w.churn(ctx, start) })
	}
	result := meanwhile()
	cancel()
	writing.Wait()
	result.Seconds, result.MachineBusy = time.Since(start).Seconds(), stopMachine()

	// A member must gain nothing by delivering events late, or by leaving work for later.
	watchers.drain(l)
	quietErr := awaitQuiet(l.pids)
	cpu, peakBytes, err := stopProcesses()
	if err := cmp.Or(quietErr, err); err != nil {
		result.Problems = append(result.Problems, fmt.Sprintf("cannot measure the processes: %v", err))
	}

	result.FailedRequests = l.failures.count.Load()
	result.PeakMemoryMB = float64(peakBytes) / 1e6
	result.addWrites(writers, cpu)
	result.addWatchers(watchers.all, writers)
	return result, nil
}

// listAndCompact runs the lists and the regular compactions for the configured duration.
func (l *load) listAndCompact() report {
	start := time.Now()
	l.acknowledged.Store(0)
	defer showProgress("load", func() (float64, string) {
		seconds := time.Since(start).Seconds()
		return seconds / l.duration.Seconds(), fmt.Sprintf("%.0f writes/s", float64(l.acknowledged.Load())/seconds)
	})()
	ctx, cancel := context.WithDeadline(context.Background(), start.Add(l.duration))
	defer cancel()

	var background sync.WaitGroup
	result := report{Problems: []string{}}
	background.Go(func() { result.ListPage = summarize(l.listRegularly(ctx)) })
	background.Go(func() { result.Compaction = summarize(l.compactRegularly(ctx)) })
	<-ctx.Done()
	background.Wait()
	return result
}

// compactHistory compacts up to a revision while the writes continue, and adds the figures to result.
//
// Nobody lists meanwhile, because only the server with the longer compaction might meet a list. The
// writes are therefore measured without lists before the compaction too.
func (l *load) compactHistory(writers []*writer, revision int64, result *report) error {
	before, err := l.measureWrites(writers, func() report {
		time.Sleep(min(compactionWindow, l.duration))
		return report{Problems: []string{}}
	})
	if err != nil {
		return err
	}

	during, err := l.measureWrites(writers, func() report {
		ctx, cancel := context.WithTimeout(context.Background(), operationTimeout)
		defer cancel()
		// The API server does not ask for a physical compaction. The members do the same work either
		// way, but this response tells when the work has ended.
		sent := time.Now()
		if _, err := l.servers[0].Compact(ctx, revision, clientv3.WithCompactPhysical()); err != nil {
			l.failures.add(fmt.Errorf("compaction on %s: %w", l.servers[0].endpoint, err))
		}
		took := time.Since(sent)
		time.Sleep(min(compactionWindow, l.duration) - took)
		return report{Compaction: summarize([]time.Duration{took}), Problems: []string{}}
	})

	result.BeforeCompaction, result.DuringCompaction = &before, &during
	result.FailedRequests = during.FailedRequests
	result.CancelledWatchers += before.CancelledWatchers + during.CancelledWatchers
	result.Problems = append(append(result.Problems, before.Problems...), during.Problems...)
	return err
}

// listRegularly lists pods until ctx is done, and returns the latency of each page.
func (l *load) listRegularly(ctx context.Context) []time.Duration {
	start := time.Now()
	end := clientv3.GetPrefixRangeEnd(pods.prefix())
	var latencies []time.Duration
	for turn := 1; len(l.listing) > 0 && sleep(ctx, time.Duration(turn)*l.listInterval-time.Since(start)); turn++ {
		server := l.listing[turn%len(l.listing)]
		from, revision := pods.prefix(), int64(0)
		for page := 0; page < l.listPages && ctx.Err() == nil; page++ {
			sent := time.Now()
			request, cancel := requestContext()
			response, err := server.Get(request, from, clientv3.WithRange(end), clientv3.WithLimit(podsPerPage), clientv3.WithRev(revision))
			cancel()
			if err != nil {
				// A slow list may outlive its revision. Kubernetes expects this, and lists again.
				if !errors.Is(err, rpctypes.ErrCompacted) {
					l.failures.add(fmt.Errorf("list on %s: %w", server.endpoint, err))
				}
				break
			}
			latencies = append(latencies, time.Since(sent))
			if !response.More || len(response.Kvs) == 0 {
				break
			}
			from = string(response.Kvs[len(response.Kvs)-1].Key) + "\x00"
			if page == 0 {
				revision = response.Header.Revision
			}
		}
	}
	return latencies
}

// compactRegularly compacts until ctx is done, and returns the latency of each compaction. Like the
// API server, it compacts to the revision that it saw one interval earlier.
func (l *load) compactRegularly(ctx context.Context) []time.Duration {
	server := l.servers[0]
	var latencies []time.Duration
	var previous int64
	for l.compactInterval > 0 && sleep(ctx, l.compactInterval) {
		current, err := server.revision()
		if err == nil && previous > 0 {
			sent := time.Now()
			request, cancel := requestContext()
			if _, err = server.Compact(request, previous); err == nil {
				latencies = append(latencies, time.Since(sent))
			}
			cancel()
		}
		// The revision is already compacted if nothing was written, or by automatic compaction.
		if err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
			l.failures.add(fmt.Errorf("compaction on %s: %w", server.endpoint, err))
		}
		previous = current
	}
	return latencies
}

// revision returns the store's current revision.
func (s apiServer) revision() (int64, error) {
	ctx, cancel := requestContext()
	defer cancel()
	response, err := s.Get(ctx, keyPrefix)
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

// requestContext is independent of the load's deadline, so that requests in flight complete.
func requestContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), requestTimeout)
}

// sleep waits for the duration. It returns false if ctx is done first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return ctx.Err() == nil
	}
}
