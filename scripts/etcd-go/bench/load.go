// Package bench holds the parts of ../speed that need no client of etcd's: load generation, resource
// usage, reports, and the model of a Kubernetes cluster. It needs Linux.
package bench

import (
	"context"
	"fmt"
	"math"
	"math/rand"
	"sort"
	"sync"
	"sync/atomic"
	"time"
)

// At a fixed rate, a backlog may be worked off for this long after the load has ended.
const backlogGrace = time.Second

// Sample is the outcome of some calls.
type Sample struct {
	Latencies []time.Duration // of the calls that succeeded or were missed
	Missed    int             // calls that were planned but never begun
	Errors    int
	Err       error // the first error
}

// Record adds the outcome of one call.
func (s *Sample) Record(latency time.Duration, err error) {
	if err == nil {
		s.Latencies = append(s.Latencies, latency)
	}
	s.Fail(err)
}

// Fail counts an error, unless it is nil.
func (s *Sample) Fail(err error) {
	if err != nil {
		s.Merge(Sample{Errors: 1, Err: err})
	}
}

// Merge adds the calls of another sample.
func (s *Sample) Merge(other Sample) {
	s.Latencies = append(s.Latencies, other.Latencies...)
	s.Missed += other.Missed
	s.Errors += other.Errors
	if s.Err == nil {
		s.Err = other.Err
	}
}

// Succeeded is the number of calls that succeeded.
func (s *Sample) Succeeded() int { return len(s.Latencies) - s.Missed }

// Percentile is a latency by nearest rank, in milliseconds. An empty sample has none: NaN.
func (s *Sample) Percentile(percent float64) float64 {
	all := s.Latencies
	if len(all) == 0 {
		return math.NaN()
	}
	sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
	return all[int(math.Ceil(percent*float64(len(all))/100))-1].Seconds() * 1000
}

// Describes the missed and the failed calls as the end of a line, or is empty.
func (s *Sample) problems() (text string) {
	if s.Missed > 0 {
		text += fmt.Sprintf("; %d planned calls were never begun", s.Missed)
	}
	if s.Errors > 0 {
		text += fmt.Sprintf("; %d ERRORS, first: %v", s.Errors, s.Err)
	}
	return text
}

// Together runs so many goroutines, and waits for all of them.
func Together(count int, work func(number int)) {
	var all sync.WaitGroup
	all.Add(count)
	for number := 0; number < count; number++ {
		go func(number int) {
			defer all.Done()
			work(number)
		}(number)
	}
	all.Wait()
}

// Run makes calls until the context ends, and waits for those in flight.
//
// At rate 0 the loop is closed: each caller calls again when it has its answer. Otherwise so many
// calls a second are planned at even intervals, and the next free caller makes each. Latency then
// counts from the planned start, which avoids coordinated omission. A call that is still not begun
// after backlogGrace is missed, and counts with the time that it has waited.
func Run(until context.Context, callers int, rate float64, call func(caller int) error) Sample {
	began, ended := time.Now(), make(chan struct{})
	var length, plannedCalls atomic.Int64
	length.Store(math.MaxInt64)
	go func() {
		<-until.Done()
		length.Store(int64(time.Since(began)))
		close(ended)
	}()
	samples := make([]Sample, callers)
	Together(callers, func(caller int) {
		sample := &samples[caller]
		for {
			start := time.Since(began)
			if rate > 0 {
				start = time.Duration(float64(plannedCalls.Add(1)-1) / rate * float64(time.Second))
				sleep(start-time.Since(began), ended)
			}
			end := time.Duration(length.Load())
			if start >= end {
				return
			}
			var err error
			if time.Since(began)-end > backlogGrace {
				sample.Missed++
			} else {
				err = call(caller)
			}
			sample.Record(time.Since(began)-start, err)
		}
	})
	var all Sample
	for _, sample := range samples {
		all.Merge(sample)
	}
	return all
}

func sleep(length time.Duration, interrupt <-chan struct{}) {
	if length <= 0 {
		return
	}
	timer := time.NewTimer(length)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-interrupt:
	}
}

// Await polls until a condition holds or the context ends, and reports whether it holds.
func Await(ctx context.Context, holds func() bool) bool {
	for ctx.Err() == nil && !holds() {
		time.Sleep(time.Millisecond)
	}
	return holds()
}

// RandomBytes returns bytes that no store can compress.
func RandomBytes(count int) string {
	bytes := make([]byte, count)
	rand.New(rand.NewSource(int64(count))).Read(bytes)
	return string(bytes)
}
