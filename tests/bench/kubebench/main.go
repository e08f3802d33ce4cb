// Kubebench puts the load of Kubernetes API servers on any cluster that serves etcd's API, using
// etcd's own Go client.
//
// It first fills the store with pods. Then it plays one API server per endpoint:
//
//   - Writers update node leases (50 % of the writes), create events (15 %), and update (32 %) or
//     delete (3 %) pods. Each write is a transaction that compares the object's revision.
//   - Each API server watches all three resources, with previous values.
//   - Every 5 seconds, one API server lists pods in pages of 500, all at one revision.
//   - Every five minutes, one API server compacts the history that is older than five minutes.
//
// A short run therefore contains no compaction. With --history, it writes the history of a longer
// run first, and ends by compacting that history while the writes continue.
//
// With --readers, separate clients do the watching and listing, for example at read replicas.
//
// Finally, it verifies that every watcher received every acknowledged write exactly once and in
// order. For this it keeps about 200 bytes per write in memory.
//
// All keys are under /kubebench/. They are deleted at the start of a run and left in place at the
// end. Compaction discards the history of all keys, so do not run this against a production cluster.
//
// With --operation, it times a single operation instead, such as a list of all pods or a
// compaction; see operations.go.
//
// The exit code is 0 on success, 1 if a request or the verification failed, and 2 if the load could
// not run.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

const (
	// The largest pod is 1.5 times the mean, and must fit etcd's request limit of 1.5 MiB.
	minPodBytes, maxPodBytes = 64, 1_000_000
	maxWriters               = 10_000
	maxObjects               = 100_000_000
	maxRate                  = 10_000_000
	// The lease of the events must outlast the run.
	maxDuration = time.Hour
)

const usage = `Usage: kubebench [flags]

Puts the load of Kubernetes API servers on a cluster that serves etcd's API, and verifies that
every watcher receives every write. It replaces the keys under /kubebench/ and compacts the history
of all keys, so do not run it against a production cluster.

`

// config holds the command-line flags. See parseFlags for their meaning.
type config struct {
	endpoints         []string
	cacert, cert, key string
	pods, podBytes    int
	compressibility   float64
	nodes, writers    int
	rate              int
	duration          time.Duration
	compactInterval   time.Duration
	warmUp, history   int
	listPages         int
	listInterval      time.Duration
	// readers is nil without the flag, and empty if nobody reads.
	readers        []string
	pids           []int
	json           bool
	operation      string
	keys, pageSize int
	valueBytes     int
	versions       int
	deletedKeys    int
	repeatFor      time.Duration
	seed           uint64
}

func main() {
	cfg, err := parseFlags(os.Args[1:])
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		exit(2, fmt.Errorf("%w; see --help", err))
	}
	servers, err := connect(cfg, cfg.endpoints)
	if err != nil {
		exit(2, err)
	}
	if cfg.operation == "" {
		result, err := run(cfg, servers)
		finish(cfg, result, result.Problems, err)
	} else {
		result, err := runOperation(cfg, servers)
		finish(cfg, result, result.Problems, err)
	}
}

// finish prints the result or the error, and exits with an error code unless the run succeeded.
func finish(cfg config, result fmt.Stringer, problems []string, err error) {
	if err != nil {
		exit(1, err)
	}
	if cfg.json {
		err = json.NewEncoder(os.Stdout).Encode(result)
	} else {
		_, err = fmt.Print(result)
	}
	if err != nil {
		exit(2, fmt.Errorf("cannot write the output: %w", err))
	}
	if len(problems) > 0 {
		os.Exit(1)
	}
}

// parseFlags parses and validates the arguments. For --help, it prints the usage and returns
// flag.ErrHelp.
func parseFlags(args []string) (config, error) {
	var cfg config
	flags := flag.NewFlagSet("kubebench", flag.ContinueOnError)
	endpoints := flags.String("endpoints", "127.0.0.1:2379", "the members, separated by commas; each gets one API server")
	flags.StringVar(&cfg.cacert, "cacert", "", "verify the members' certificates with this CA `file`")
	flags.StringVar(&cfg.cert, "cert", "", "the client certificate `file`")
	flags.StringVar(&cfg.key, "key", "", "the client key `file`")
	flags.IntVar(&cfg.pods, "pods", 20_000, "the number of pods")
	flags.IntVar(&cfg.podBytes, "pod-bytes", 8192, "the mean size of a pod; sizes range from 0.5 to 1.5 times the mean")
	flags.Float64Var(&cfg.compressibility, "compressibility", 0.5, "the fraction of each value that is repetitive text; the rest is random")
	flags.IntVar(&cfg.nodes, "nodes", 10_000, "the number of Kubernetes nodes, each with a lease object of 500 bytes")
	flags.IntVar(&cfg.writers, "writers", 96, "the number of concurrent writers")
	flags.IntVar(&cfg.rate, "rate", 0, "writes per second, with latency counted from when each write was due; 0 runs a closed loop")
	flags.DurationVar(&cfg.duration, "duration", 30*time.Second, "the duration of the load, without the fill")
	flags.DurationVar(&cfg.compactInterval, "compact-interval", 5*time.Minute, "the time between compactions, and the history that they keep; 0 disables them")
	flags.IntVar(&cfg.warmUp, "warm-up", 0, "send this many unmeasured writes at full speed after the fill")
	flags.IntVar(&cfg.history, "history", 0, "send this many writes at full speed before the load, and measure their compaction after it")
	flags.IntVar(&cfg.listPages, "list-pages", 20, "the maximum number of pages in a list; 0 disables lists")
	flags.DurationVar(&cfg.listInterval, "list-interval", 5*time.Second, "the time from the start of one list to that of the next")
	flags.Func("readers", "watch and list with one client for each of these `members`, instead of with the API servers; may repeat a member, or be empty", func(list string) error {
		cfg.readers = append([]string{}, splitList(list)...)
		return nil
	})
	pids := flags.String("pids", "", "report the CPU time and memory of these local processes, separated by commas (Linux only)")
	flags.BoolVar(&cfg.json, "json", false, "print the result as JSON")
	flags.StringVar(&cfg.operation, "operation", "", "time one operation instead of running the load: "+operationNames())
	flags.IntVar(&cfg.keys, "keys", 500_000, "the number of keys of put-keys, get-keys and delete-keys")
	flags.IntVar(&cfg.valueBytes, "value-bytes", smallValueBytes, "the size of the values of put-keys")
	flags.Uint64Var(&cfg.seed, "seed", 0, "selects the values that put-pods and compact-under-load write, and that get-pods and verify-pods expect")
	flags.IntVar(&cfg.pageSize, "page-size", podsPerPage, "the number of pods in a page of the operation list")
	flags.IntVar(&cfg.versions, "versions", 1_000_000, "the number of old versions of put-past and put-distinct")
	flags.IntVar(&cfg.deletedKeys, "deleted-keys", 100_000, "their number of deleted keys and ended leases")
	flags.DurationVar(&cfg.repeatFor, "repeat-for", 0, "repeat hash, or a call on the store of put-past, for this long")

	// The flag package prints the usage after every error, which would bury the error.
	var help strings.Builder
	flags.SetOutput(&help)
	flags.Usage = flags.PrintDefaults
	if err := flags.Parse(args); err != nil {
		if errors.Is(err, flag.ErrHelp) {
			fmt.Print(usage, help.String())
		}
		return cfg, err
	}
	if flags.NArg() > 0 {
		return cfg, fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}
	cfg.endpoints = splitList(*endpoints)
	for _, text := range splitList(*pids) {
		pid, err := strconv.Atoi(text)
		if err != nil {
			return cfg, fmt.Errorf("--pids contains %q, which is not a process id", text)
		}
		cfg.pids = append(cfg.pids, pid)
	}
	return cfg, cfg.validate()
}

// validate returns the first problem with the flags.
func (cfg config) validate() error {
	if len(cfg.endpoints) == 0 {
		return errors.New("--endpoints is empty, but must name at least one member as host:port")
	}
	if (cfg.cert == "") != (cfg.key == "") {
		return errors.New("--cert and --key must be used together")
	}
	if cfg.operation != "" && operations[cfg.operation] == nil {
		return fmt.Errorf("--operation is %q, but must be one of %s", cfg.operation, operationNames())
	}
	if (cfg.operation == "compact-under-load" || cfg.operation == "paced-calls") && cfg.rate == 0 {
		return fmt.Errorf("%s needs a --rate", cfg.operation)
	}
	if _, err := cpuTimes(cfg.pids); err != nil {
		return fmt.Errorf("--pids must name running processes: %w", err)
	}
	for _, err := range []error{
		inRange("writers", cfg.writers, 1, maxWriters),
		inRange("pods", cfg.pods, 1, maxObjects),
		inRange("nodes", cfg.nodes, 1, maxObjects),
		inRange("pod-bytes", cfg.podBytes, minPodBytes, maxPodBytes),
		inRange("compressibility", cfg.compressibility, 0, 1),
		inRange("rate", cfg.rate, 0, maxRate),
		inRange("duration", cfg.duration, time.Millisecond, maxDuration),
		inRange("compact-interval", cfg.compactInterval, 0, maxDuration),
		inRange("warm-up", cfg.warmUp, 0, maxObjects),
		inRange("history", cfg.history, 0, maxObjects),
		inRange("list-pages", cfg.listPages, 0, maxObjects),
		inRange("list-interval", cfg.listInterval, time.Millisecond, maxDuration),
		inRange("keys", cfg.keys, 1, maxObjects),
		inRange("value-bytes", cfg.valueBytes, minPodBytes, maxPodBytes),
		inRange("page-size", cfg.pageSize, 1, maxObjects),
		inRange("versions", cfg.versions, 2*busyKeys, maxObjects),
		inRange("deleted-keys", cfg.deletedKeys, 0, maxObjects),
		inRange("repeat-for", cfg.repeatFor, 0, operationTimeout/2),
	} {
		if err != nil {
			return err
		}
	}
	if min(cfg.pods, cfg.nodes) < cfg.writers {
		return fmt.Errorf("--pods and --nodes must be at least --writers (%d), because writers do not share objects", cfg.writers)
	}
	return nil
}

func inRange[T int | float64 | time.Duration](name string, value, low, high T) error {
	if value >= low && value <= high {
		return nil
	}
	return fmt.Errorf("--%s is %v, but must be from %v to %v", name, value, low, high)
}

func splitList(list string) []string {
	return strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == ' ' })
}

func exit(code int, err error) {
	fmt.Fprintln(os.Stderr, "kubebench:", err)
	os.Exit(code)
}
