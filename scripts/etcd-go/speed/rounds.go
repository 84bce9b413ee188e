//go:build etcd_client

// Measures workloads in rounds, in which the sides take turns.

package main

import (
	"context"
	"fmt"
	"outside/bench"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// An event that takes longer to reach a watcher is an error.
	eventTimeout = 5 * time.Second
	// Calls that are unanswered this long after the end of their round are cancelled.
	callTimeout = 30 * time.Second
)

// A round is one measurement of one workload on one side.
type round struct {
	*side
	ctx     context.Context // ends with the round
	callers int
	prefix  string // of keys that no other round uses
	value   string // of the small keys

	// A workload may set these.
	modest  func() error // what a second host does about 100 times a second
	finish  func() error // waits for what the calls have caused; this is part of the measured time
	cleanup []func() error

	watchError atomic.Pointer[error]
}

// A call makes one request of a workload, and checks the answer.
type call func(caller int) error

type workload struct {
	name, title string
	callers     int
	prepare     func(*round) call
}

// The group in whose geometric mean a workload counts.
func (w workload) group() string {
	isSame := func(other workload) bool { return other.title == w.title }
	switch {
	case slices.ContainsFunc(mainWorkloads(), isSame):
		return "workloads"
	case slices.ContainsFunc(otherWorkloads(), isSame):
		return "others"
	}
	return "remaining cases"
}

func (w workload) row(store, baseline bench.Result) bench.Row {
	return bench.Row{Workload: w.title, Group: w.group(), Callers: w.callers, Store: store, Baseline: baseline}
}

// The floor answers every range with so many objects.
const floorPage = 500

func (w workload) hasFloor() bool {
	name, _, _ := strings.Cut(w.name, ":")
	return *floor != "" && slices.Contains([]string{"gets", "kube-lists", "fan-out"}, name)
}

// Measures one round. The rate is as for bench.Run.
func (s *side) measure(w workload, rate float64) bench.Result {
	// The pause keeps this side's background work out of the next side's round.
	defer time.Sleep(200 * time.Millisecond)
	// A deadline would travel with every request, so a timer cancels the calls instead.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	s.rounds++
	r := &round{side: s, ctx: ctx, callers: w.callers, prefix: fmt.Sprintf("round/%d/", s.rounds), value: bench.RandomBytes(*valueBytes)}
	if !slices.ContainsFunc(plainWorkloads, func(plain workload) bool { return plain.title == w.title }) {
		s.fill(ctx, objectKey, *objects, bench.RandomBytes(*objectBytes))
		s.fill(ctx, smallKey, *keys, r.value)
	}
	call := w.prepare(r)
	defer time.AfterFunc(*length+callTimeout, cancel).Stop()
	var calls, modest bench.Sample
	used := s.servers.Measure(func() {
		until, stop := context.WithTimeout(ctx, *length)
		defer stop()
		var beside sync.WaitGroup
		beside.Add(1)
		go func() {
			defer beside.Done()
			for r.modest != nil && until.Err() == nil {
				began := time.Now()
				err := r.modest()
				modest.Record(time.Since(began), err)
				time.Sleep(10 * time.Millisecond)
			}
		}()
		calls = bench.Run(until, w.callers, rate, call)
		beside.Wait()
		if r.finish != nil {
			calls.Fail(r.finish())
		}
	})
	if err := r.watchError.Load(); err != nil {
		calls.Fail(*err)
	}
	for _, cleanup := range r.cleanup {
		calls.Fail(cleanup())
	}
	return bench.NewResult(calls, modest, used)
}

// Measures the workloads on all sides in turns, and reports whether no call failed. The baseline's
// failures are only shown: etcd refuses some reads of its own STM, on members that lag.
func compare(sides []*side, workloads []workload) (ok bool) {
	for _, s := range sides {
		s.start(len(sides) == 1)
		defer s.stop()
	}
	floorSide := &side{name: "floor", program: *floor, isFloor: true}
	if slices.ContainsFunc(workloads, workload.hasFloor) {
		floorSide.start(false)
		defer floorSide.stop()
	}
	ok = true
	last, width := len(sides)-1, 9
	for _, w := range workloads {
		width = max(width, len(w.name))
	}
	tables := make([][]bench.Row, last)
	for _, w := range workloads {
		planned := *rate
		if *fraction > 0 {
			planned = max(*fraction*sides[last].measure(w, 0).Rate, 1)
		}
		measured := slices.Clone(sides)
		if w.hasFloor() {
			measured = append(measured, floorSide)
		}
		results := make([][]bench.Result, len(measured))
		for turn := 0; turn < *rounds*len(measured); turn++ {
			at := turn % len(measured)
			results[at] = append(results[at], measured[at].measure(w, planned))
		}
		for at, s := range measured {
			median := bench.Median(results[at])
			fmt.Printf("%-*s %-6s %v\n", width, w.name, s.name, median)
			isBaseline := at == last && last > 0
			ok = ok && (isBaseline || median.Failures.Errors == 0)
		}
		for at, s := range sides[:last] {
			row := w.row(bench.Median(results[at]), bench.Median(results[last]))
			fmt.Printf("%-*s %s / %s: %s\n", width, w.name, s.name, sides[last].name, row.Ratios())
			tables[at] = append(tables[at], row)
		}
		if w.hasFloor() {
			for at, s := range sides {
				row := bench.Row{Store: bench.Median(results[at]), Baseline: bench.Median(results[len(sides)])}
				fmt.Printf("%-*s %s / floor: %s\n", width, w.name, s.name, row.Ratios())
			}
		}
	}
	for at, rows := range tables {
		fmt.Print("\n", bench.Table(sides[at].name, sides[last].name, rows, *rate > 0 || *fraction > 0))
	}
	return ok
}
