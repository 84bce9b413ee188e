// The two benchmarks of a large Kubernetes cluster: Steady, and Restart.

package bench

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	apiServers = 3
	// Steady looks for the rates at which the p99 of updates passes this many milliseconds.
	maxP99 = 100
	// The search widens by this factor until it has a bound on each side, and then bisects.
	searchFactor = 4
	// A member keeps the objects, their history and its log; a snapshot has some overhead too.
	memberDiskFactor, snapshotDiskFactor = 3, 1.3
)

// Kubernetes is the size of a cluster and the durations of its benchmarks.
type Kubernetes struct {
	Scale               float64 // multiplies all counts and rates
	Pods                int
	PodBytes, NodeBytes int
	Page                int           // objects in a page of a list
	Length              time.Duration // of Steady at the real rates
	Step                time.Duration // of each step of the search, and of the calm before a restart
	Steps               int
	CompactEvery        time.Duration
}

// The leases, the nodes and the pods.
func (k Kubernetes) resources() []*resource {
	of := func(name string, count, bytes int, rate float64) *resource {
		objects := make([]objectState, int(math.Ceil(float64(count)*k.Scale)))
		return &resource{prefix: "/registry/" + name + "/", bytes: bytes, rate: rate * k.Scale, objects: objects}
	}
	return []*resource{of("leases", 5000, 870, 500), of("nodes", 5000, k.NodeBytes, 17), of("pods", k.Pods, k.PodBytes, 100)}
}

func liveBytes(resources []*resource) (sum float64) {
	for _, r := range resources {
		sum += float64(len(r.objects) * r.bytes)
	}
	return sum
}

// DiskBytes estimates the space that a benchmark takes.
func (k Kubernetes) DiskBytes(members int) float64 {
	return liveBytes(k.resources()) * (memberDiskFactor*float64(members) + snapshotDiskFactor)
}

// Subject is a new cluster of the store that is measured.
type Subject struct {
	Name    string
	Servers Servers
	Connect func(host int) Store
}

// One run of a benchmark on one store.
type run struct {
	Kubernetes
	Subject
	stores      []Store // one for each API server
	all         []*resource
	compactions atomic.Int64
	failure     firstError // fails the benchmark
	rows        []string
}

func (r *run) say(format string, values ...any) {
	fmt.Printf("%-6s %s\n", r.Name, fmt.Sprintf(format, values...))
}

// Creates the objects, and runs a benchmark while the history is compacted.
func (k Kubernetes) run(subject Subject, benchmark func(*run)) (rows []string, err error) {
	r := &run{Kubernetes: k, Subject: subject, all: k.resources()}
	for host := 0; host < apiServers; host++ {
		r.stores = append(r.stores, subject.Connect(host))
		defer r.stores[host].Close()
	}
	random := RandomBytes(offsets + MaxObjectBytes)
	began := time.Now()
	peak := r.Servers.PeakMemory(func() {
		for _, resource := range r.all {
			resource.random = random
			if err == nil {
				err = resource.create(r.stores)
			}
		}
	})
	if err != nil {
		return nil, fmt.Errorf("creating the objects: %w", err)
	}
	r.say("created %s leases, %s nodes and %s pods, %s, in %.1f s; peak RSS %v", Commas(len(r.all[0].objects)),
		Commas(len(r.all[1].objects)), Commas(len(r.all[2].objects)), Size(liveBytes(r.all)), time.Since(began).Seconds(), peak)
	// Otherwise the first phase would wait for the disk to write what the creation left dirty.
	syscall.Sync()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	go r.compact(ctx)
	benchmark(r)
	return r.rows, r.failure.get()
}

// As Kubernetes does, each compaction keeps the revisions since the one before.
func (r *run) compact(ctx context.Context) {
	for compacted := int64(0); ctx.Err() == nil; {
		page, err := r.all[0].page(r.stores[0], 0, 1, 0)
		sleep(r.CompactEvery, ctx.Done())
		if err == nil && page.Revision > compacted {
			if err = r.stores[0].Compact(ctx, page.Revision); err == nil {
				compacted = page.Revision
				r.compactions.Add(1)
			}
		}
		if err != nil && ctx.Err() == nil {
			r.failure.set(fmt.Errorf("compacting: %w", err))
		}
	}
}

// Updates the objects at a multiple of the real rates while some work runs, and every API server
// watches every resource. The work returns further caches, which are checked in the end as well.
// The errors of the sample include those of the watches and of the work.
func (r *run) phase(title string, multiplier float64, work func() ([]*cache, error)) (updates Sample) {
	fail := func(err error) {
		updates.Fail(err)
		if errors.Is(err, errWrong) {
			r.failure.set(err)
		}
	}
	var caches []*cache
	for _, resource := range r.all {
		revision, versions, err := resource.current(r.stores[0])
		for host := 0; host < apiServers && err == nil; host++ {
			var c *cache
			if c, err = resource.watch(r.stores[host], revision, versions); err == nil {
				caches = append(caches, c)
			}
		}
		fail(err)
	}
	compactionsBefore := r.compactions.Load()
	var used Usage
	var writing time.Duration
	peak := r.Servers.PeakMemory(func() {
		used = r.Servers.Measure(func() {
			until, stop := context.WithCancel(context.Background())
			samples := make(chan Sample)
			began := time.Now()
			for _, one := range r.all {
				go func(one *resource) {
					// So many callers don't limit the rate before a call takes a quarter of a second.
					rate := one.rate * multiplier
					samples <- Run(until, 16+int(rate/4), rate, func(caller int) error { return one.update(r.stores[caller%apiServers]) })
				}(one)
			}
			more, err := work()
			stop()
			fail(err)
			for range r.all {
				updates.Merge(<-samples)
			}
			writing = time.Since(began)
			all := append(more, caches...)
			Together(len(all), func(at int) { all[at].catchUp() })
			for _, c := range all {
				fail(c.close())
			}
		})
	})
	var delays Sample
	for _, c := range caches {
		delays.Merge(c.delays)
	}
	rate, seconds := figure(float64(updates.Succeeded())/writing.Seconds()), used.Elapsed.Seconds()
	p50, p99, slowest := figure(updates.Percentile(50)), figure(updates.Percentile(99)), figure(updates.Percentile(100))
	delay, cores, written := figure(delays.Percentile(99)), figure(used.ServerCPU.Seconds()/seconds), Size(used.WrittenBytes/seconds)
	r.say("%s, %.1f s: %s updates/s, p50 %s ms, p99 %s ms, max %s ms; %s events, p99 %s ms; %d compactions; "+
		"the servers take %s cores, the client %s; %s/s to disk; peak RSS %v%s",
		title, writing.Seconds(), rate, p50, p99, slowest, Commas(len(delays.Latencies)), delay, r.compactions.Load()-compactionsBefore,
		cores, figure(used.ClientCPU.Seconds()/seconds), written, peak, updates.problems())
	r.rows = append(r.rows, tableLine(r.Name, title, rate, p50, p99, slowest, delay, cores, written+"/s", peak.String(),
		Commas(updates.Errors+updates.Missed)))
	return updates
}

func (r *run) steady(multiplier float64, length time.Duration) Sample {
	return r.phase(figure(multiplier)+" × the rates", multiplier, func() ([]*cache, error) {
		time.Sleep(length)
		return nil, nil
	})
}

// KubernetesTable formats the rows that Steady or Restart have returned.
func KubernetesTable(rows []string) string {
	return tableHead("store", "phase", "updates/s", "p50, ms", "p99, ms", "max, ms", "events' p99, ms", "servers' CPU, cores",
		"disk writes", "peak RSS", "errors") + strings.Join(rows, "")
}

// Steady runs at the real rates, and then searches for the highest multiple of them that keeps p99
// within maxP99. Above the real rates, a failed call fails only its step.
func (k Kubernetes) Steady(subject Subject) (rows []string, err error) {
	return k.run(subject, func(r *run) {
		var good, bad float64 // multipliers; 0 until one is known
		multiplier, length := 1.0, k.Length
		for step := 0; step <= k.Steps && r.failure.get() == nil; step++ {
			updates := r.steady(multiplier, length)
			if multiplier <= 1 {
				r.failure.set(updates.Err)
			}
			if updates.Errors+updates.Missed == 0 && updates.Percentile(99) <= maxP99 {
				good = multiplier
			} else {
				bad = multiplier
				// The store gets a moment to work off its backlog.
				time.Sleep(k.Step / 5)
			}
			switch length = k.Step; {
			case bad == 0:
				multiplier = good * searchFactor
			case good == 0:
				multiplier = bad / searchFactor
			default:
				multiplier = math.Sqrt(good * bad)
			}
		}
		switch {
		case r.failure.get() != nil:
		case bad == 0:
			r.say("p99 stays within %d ms at %s × the rates; more -steps would find the limit", maxP99, figure(good))
		case good == 0:
			r.say("p99 passes %d ms, or calls fail, even at %s × the rates", maxP99, figure(bad))
		default:
			r.say("p99 stays within %d ms at %s × the rates, but not at %s ×", maxP99, figure(good), figure(bad))
		}
	})
}

// Restart adds to the real rates what restarting API servers do, and a snapshot: each lists all
// pods at one revision, and watches from there.
func (k Kubernetes) Restart(subject Subject) (rows []string, err error) {
	return k.run(subject, func(r *run) {
		r.failure.set(r.steady(1, k.Step).Err)
		file, err := os.CreateTemp("", "snapshot")
		if err != nil {
			r.failure.set(err)
			return
		}
		defer os.Remove(file.Name())
		defer file.Close()
		var stores []Store
		for host := 0; host <= apiServers; host++ {
			stores = append(stores, r.Connect(apiServers+host))
			defer stores[host].Close()
		}
		restart := r.phase("restart", 1, func() (caches []*cache, err error) {
			var failure firstError
			restarted := make([]*cache, len(stores))
			Together(len(stores), func(host int) {
				var err error
				if host < apiServers {
					restarted[host], err = r.relist(stores[host])
				} else {
					err = r.save(stores[host], file)
				}
				if err != nil {
					r.say("FAILED: %v", err)
					failure.set(err)
				}
			})
			for _, c := range restarted {
				if c != nil {
					caches = append(caches, c)
				}
			}
			return caches, failure.get()
		})
		r.failure.set(restart.Err)
		if r.failure.get() == nil {
			r.failure.set(checkSnapshot(file, liveBytes(r.all)))
		}
	})
}

func (r *run) relist(store Store) (*cache, error) {
	pods, began := r.all[2], time.Now()
	revision, versions, err := pods.list(store, r.Page)
	if err != nil {
		return nil, err
	}
	listed := time.Now()
	c, err := pods.watch(store, revision, versions)
	if err != nil {
		return nil, err
	}
	if err = c.catchUp(); err == nil {
		r.say("listed %s pods at revision %d in %.1f s; the watch from there caught up in %.2f s",
			Commas(len(versions)), revision, listed.Sub(began).Seconds(), time.Since(listed).Seconds())
	}
	return c, err
}

func (r *run) save(store Store, file *os.File) error {
	// The limit is generous: a minute, and a second for each megabyte.
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout+time.Duration(liveBytes(r.all)/1e6)*time.Second)
	defer cancel()
	began := time.Now()
	var size int64
	snapshot, err := store.Snapshot(ctx)
	if err == nil {
		defer snapshot.Close()
		size, err = io.Copy(file, snapshot)
	}
	if err == nil {
		err = file.Sync()
	}
	if err != nil {
		return fmt.Errorf("saving a snapshot: %w", err)
	}
	r.say("saved a snapshot of %s in %.1f s", Size(float64(size)), time.Since(began).Seconds())
	return nil
}

// A snapshot is at least as large as the objects, and ends with the SHA-256 of what comes before.
func checkSnapshot(file *os.File, minBytes float64) error {
	size, err := file.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	if float64(size) < minBytes+sha256.Size {
		return wrong("the snapshot has only %d bytes", size)
	}
	hash, stated := sha256.New(), make([]byte, sha256.Size)
	if _, err = io.Copy(hash, io.NewSectionReader(file, 0, size-sha256.Size)); err == nil {
		_, err = file.ReadAt(stated, size-sha256.Size)
	}
	if err == nil && !bytes.Equal(hash.Sum(nil), stated) {
		return wrong("the snapshot's checksum doesn't match")
	}
	return err
}
