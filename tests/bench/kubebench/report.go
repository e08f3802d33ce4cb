// What a run measures and prints: the report, the members' resource usage and the progress bar.

package main

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// pollInterval is how often memory is sampled and the progress bar is redrawn.
	pollInterval = 100 * time.Millisecond
	// clockTick is the unit of CPU time in /proc (USER_HZ).
	clockTick = 10 * time.Millisecond
	barWidth  = 30

	// A member has finished its background work once it uses less than quietCPU in quietTime.
	quietTime, quietCPU = time.Second, 40 * time.Millisecond
	settleTimeout       = 3 * time.Minute
)

// report is the result of a run. `kvbench compare` parses its JSON form.
type report struct {
	Seconds         float64 `json:"seconds"`
	WritesPerSecond float64 `json:"writes_per_second"`
	Write           latency `json:"write"`
	WatchLag        latency `json:"watch_lag"`
	ListPage        latency `json:"list_page"`
	Compaction      latency `json:"compaction"`
	// CPUMicrosPerWrite is the CPU time of all --pids, including watches, lists, compactions and
	// the background work that follows the last write.
	CPUMicrosPerWrite float64 `json:"cpu_us_per_write,omitempty"`
	// ProcessCPUMicrosPerWrite is the same for each of the --pids.
	ProcessCPUMicrosPerWrite []float64 `json:"process_cpu_us_per_write,omitempty"`
	// PeakMemoryMB is the most anonymous memory that one of the --pids had resident.
	PeakMemoryMB   float64 `json:"peak_memory_mb,omitempty"`
	Watchers       int     `json:"watchers"`
	Events         int     `json:"events"`
	FailedRequests int64   `json:"failed_requests"`
	// CancelledWatchers counts the watches that ended before the last write, mostly because they
	// fell behind a compaction.
	CancelledWatchers int `json:"cancelled_watchers"`
	// MachineBusy is the share of all cores' time that was not idle during the writes, from 0 to 1.
	MachineBusy float64 `json:"machine_busy"`
	// With --history, these are the writes right before its compaction, and those during it.
	BeforeCompaction *report `json:"before_compaction,omitempty"`
	DuringCompaction *report `json:"during_compaction,omitempty"`
	// Problems is empty if no request failed and every watcher received every write.
	Problems []string `json:"problems"`
}

// latency summarizes a set of durations.
type latency struct {
	Count  int     `json:"count"`
	P50Ms  float64 `json:"p50_ms"`
	P99Ms  float64 `json:"p99_ms"`
	P999Ms float64 `json:"p999_ms"`
	MaxMs  float64 `json:"max_ms"`
}

// addWrites adds the writers' rate and latency, and each process's CPU time per write.
func (r *report) addWrites(writers []*writer, cpu []time.Duration) {
	var writes []time.Duration
	for _, w := range writers {
		writes = append(writes, w.latencies...)
	}
	r.Write, r.WritesPerSecond = summarize(writes), float64(len(writes))/r.Seconds

	for _, used := range cpu {
		perWrite := float64(used.Microseconds()) / float64(max(len(writes), 1))
		r.CPUMicrosPerWrite += perWrite
		r.ProcessCPUMicrosPerWrite = append(r.ProcessCPUMicrosPerWrite, perWrite)
	}
}

// addWatchers adds the watchers' lag, and a problem for each watcher that fails verification.
func (r *report) addWatchers(watchers []*watcher, writers []*writer) {
	acknowledged := map[resource][]change{}
	for _, kind := range resources {
		acknowledged[kind] = acknowledgedChanges(writers, kind)
	}
	var lags []time.Duration
	for _, w := range watchers {
		r.Events += len(w.received)
		lags = append(lags, w.lags...)
		if w.err != nil {
			r.CancelledWatchers++
		}
		if err := w.verify(acknowledged[w.kind], r.FailedRequests > 0); err != nil {
			r.Problems = append(r.Problems, fmt.Sprintf("the watcher of %s on %s %v", w.kind, w.endpoint, err))
		}
	}
	r.Watchers, r.WatchLag = len(watchers), summarize(lags)
}

// String formats the report for people.
func (r report) String() string {
	var out strings.Builder
	fmt.Fprintf(&out, "%.0f writes/s over %.1f s\n", r.WritesPerSecond, r.Seconds)
	if r.PeakMemoryMB > 0 {
		fmt.Fprintf(&out, "%.0f µs of CPU time per write; a member used up to %.0f MB of anonymous memory\n", r.CPUMicrosPerWrite, r.PeakMemoryMB)
	}
	fmt.Fprintf(&out, "\n%-10s %9s %9s %9s %9s %9s\n", "", "count", "p50 ms", "p99 ms", "p99.9 ms", "max ms")
	row := func(name string, l latency) {
		if l.Count > 0 {
			fmt.Fprintf(&out, "%-10s %9d %9.1f %9.1f %9.1f %9.1f\n", name, l.Count, l.P50Ms, l.P99Ms, l.P999Ms, l.MaxMs)
		}
	}
	row("write", r.Write)
	row("watch lag", r.WatchLag)
	row("list page", r.ListPage)
	row("compaction", r.Compaction)
	if during := r.DuringCompaction; during != nil {
		row("compaction", during.Compaction)
		row("its writes", during.Write)
	}
	out.WriteString("\n")
	for _, problem := range r.Problems {
		fmt.Fprintf(&out, "FAILED: %s\n", problem)
	}
	if len(r.Problems) == 0 {
		fmt.Fprintf(&out, "ok: all %d watchers received every write exactly once and in order (%d events)\n", r.Watchers, r.Events)
	}
	return out.String()
}

// summarize sorts the durations and returns their nearest-rank quantiles.
func summarize(durations []time.Duration) latency {
	if len(durations) == 0 {
		return latency{}
	}
	slices.Sort(durations)
	ms := func(quantile float64) float64 {
		rank := int(math.Ceil(quantile * float64(len(durations))))
		return float64(durations[rank-1].Microseconds()) / 1000
	}
	return latency{Count: len(durations), P50Ms: ms(0.5), P99Ms: ms(0.99), P999Ms: ms(0.999), MaxMs: ms(1)}
}

// measureProcesses starts measuring. The returned function stops it, and returns the processes'
// CPU times and the peak anonymous memory of the largest.
func measureProcesses(pids []int) func() (cpu []time.Duration, peakBytes int64, err error) {
	before, firstErr := cpuTimes(pids)
	var peak int64
	stop := poll(func() {
		for _, pid := range pids {
			size, err := anonymousBytes(pid)
			peak, firstErr = max(peak, size), cmp.Or(firstErr, err)
		}
	})
	return func() ([]time.Duration, int64, error) {
		stop()
		used, err := cpuTimes(pids)
		for i := range used {
			used[i] = max(used[i]-before[i], 0)
		}
		return used, peak, cmp.Or(firstErr, err)
	}
}

// measureMachine starts measuring. The returned function returns the share of all cores' time that
// has not been idle since, or 0 on a system without /proc/stat.
func measureMachine() func() float64 {
	busyBefore, idleBefore := machineTicks()
	return func() float64 {
		busy, idle := machineTicks()
		busy, idle = busy-busyBefore, idle-idleBefore
		return float64(busy) / float64(max(busy+idle, 1))
	}
}

// machineTicks returns the time of all cores; see proc_stat(5). Time that a hypervisor took is busy.
func machineTicks() (busy, idle int64) {
	stat, _ := os.ReadFile("/proc/stat")
	var user, nice, system, ioWait, irq, softIRQ, steal int64
	fmt.Sscanf(string(stat), "cpu %d %d %d %d %d %d %d %d", &user, &nice, &system, &idle, &ioWait, &irq, &softIRQ, &steal)
	return user + nice + system + irq + softIRQ + steal, idle + ioWait
}

// awaitQuiet waits until all processes have finished their background work.
func awaitQuiet(pids []int) error {
	if len(pids) == 0 {
		return nil
	}
	for start := time.Now(); time.Since(start) < settleTimeout; {
		stop := measureProcesses(pids)
		time.Sleep(quietTime)
		if cpu, _, err := stop(); err != nil || slices.Max(cpu) < quietCPU {
			return err
		}
	}
	return fmt.Errorf("a member was still busy after %v of rest", settleTimeout)
}

// cpuTimes returns each process's user and system time; see proc_pid_stat(5). After an error, the
// remaining times are 0.
func cpuTimes(pids []int) ([]time.Duration, error) {
	times := make([]time.Duration, len(pids))
	for i, pid := range pids {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			return times, err
		}
		// The second field, the program's name, may contain spaces. It ends at the last parenthesis.
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		if len(fields) < 13 {
			return times, fmt.Errorf("/proc/%d/stat has no CPU time", pid)
		}
		for _, field := range fields[11:13] {
			ticks, err := strconv.ParseInt(field, 10, 64)
			if err != nil {
				return times, fmt.Errorf("/proc/%d/stat: %w", pid, err)
			}
			times[i] += time.Duration(ticks) * clockTick
		}
	}
	return times, nil
}

// anonymousBytes returns a process's resident anonymous memory. Mapped files, such as etcd's
// database, do not count, because the kernel can evict them.
func anonymousBytes(pid int) (int64, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	var kibibytes int64
	if _, err := fmt.Sscan(rest, &kibibytes); err != nil {
		return 0, fmt.Errorf("/proc/%d/status has no RssAnon; has the process exited?", pid)
	}
	return kibibytes << 10, nil
}

// showProgress draws a progress bar if stderr is a terminal. The returned function removes the bar.
func showProgress(phase string, status func() (fraction float64, detail string)) func() {
	if info, err := os.Stderr.Stat(); err != nil || info.Mode()&os.ModeCharDevice == 0 {
		return func() {}
	}
	const clearLine = "\r\x1b[K"
	stop := poll(func() {
		fraction, detail := status()
		done := int(min(fraction, 1) * barWidth)
		fmt.Fprintf(os.Stderr, "%s%s %s%s %s", clearLine, phase, strings.Repeat("█", done), strings.Repeat("░", barWidth-done), detail)
	})
	return func() {
		stop()
		fmt.Fprint(os.Stderr, clearLine)
	}
}

// poll calls action now and then every pollInterval. The returned function stops the calls, and
// waits for the last one to return.
func poll(action func()) func() {
	stopped := make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() {
		for {
			action()
			select {
			case <-stopped:
				return
			case <-time.After(pollInterval):
			}
		}
	})
	return func() {
		close(stopped)
		running.Wait()
	}
}
