package sites

import (
	"context"
	"fmt"
	"math"
	"net"
	"os"
	"sort"
	"strings"
	"sync"
	"time"
)

const (
	// A call that takes longer has failed.
	callTimeout = 5 * time.Second
	// The load runs this long before a fault, which isn't counted, and after it, which is.
	warmUp, aftermath = 1500 * time.Millisecond, 2 * time.Second
	valueBytes        = 256
)

// A Client calls the store with etcd's protocol.
type Client interface {
	Put(ctx context.Context, key, value string) error
	// Keys reads the keys with this prefix, linearizably.
	Keys(ctx context.Context, prefix string) ([]string, error)
	Close() error
}

// A Dialer connects from the host of a site's clients.
type Dialer func(ctx context.Context, address string) (net.Conn, error)

// A Benchmark compares stores under faults.
type Benchmark struct {
	Stores  []Store
	Faults  string        // their names, with commas between them
	Rate    float64       // calls a second at each of the two sites; half of them are puts
	Length  time.Duration // of a fault
	Connect func(endpoints []string, dial Dialer) (Client, error)
}

// FaultNames lists all faults, in the form of Benchmark.Faults.
func FaultNames() string {
	var names []string
	for _, f := range faults {
		names = append(names, f.name)
	}
	return strings.Join(names, ",")
}

// Run prints a Markdown table, row by row.
func (b Benchmark) Run() error {
	var chosen []fault
	for _, name := range strings.Split(b.Faults, ",") {
		before := len(chosen)
		for _, f := range faults {
			if f.name == name {
				chosen = append(chosen, f)
			}
		}
		if len(chosen) == before {
			return fmt.Errorf("no fault is called %q; there are %s", name, FaultNames())
		}
	}
	if b.Rate < 2 || b.Length <= 0 {
		return fmt.Errorf("the rate must be at least 2, and the time positive")
	}
	fmt.Println("| fault | store | longest pause | failed calls | p99 |\n|---|---|--:|--:|--:|")
	for _, f := range chosen {
		for _, store := range b.Stores {
			cells, err := b.measure(store, f)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", f.title, store.Name, err)
			}
			fmt.Printf("| %s | %s | %s |\n", f.title, store.Name, cells)
		}
	}
	return nil
}

// A call is one put or get.
type call struct {
	key            string // of a put
	planned, ended time.Time
	err            error
}

// Measures one fault on a new cluster, and returns the cells of its row.
func (b Benchmark) measure(store Store, f fault) (cells string, err error) {
	c, err := newCluster(store, f.hasDisks)
	if err != nil {
		return "", err
	}
	defer func() {
		if c.stop(); err == nil {
			os.RemoveAll(c.folder)
		} else {
			err = fmt.Errorf("%w; the logs are in %s", err, c.folder)
		}
	}()
	var clients [2]Client
	for site, h := range c.clients {
		if clients[site], err = b.Connect(c.endpoints(site), h.dial); err != nil {
			return "", err
		}
		defer clients[site].Close()
	}
	var calls [2][]*call
	var load sync.WaitGroup
	loading, stopLoad := context.WithCancel(context.Background())
	for site := range clients {
		load.Add(1)
		go func(site int) {
			defer load.Done()
			calls[site] = b.load(loading, clients[site], siteNames[site])
		}(site)
	}
	time.Sleep(warmUp)
	var leader *process
	err = await("the first site leads", func() (err error) {
		if leader, err = c.leader(); err == nil && leader.host.site != siteA {
			err = fmt.Errorf("%s leads", leader.name)
		}
		return err
	})
	began := time.Now()
	if err == nil {
		err = f.strike(c, leader, b.Length)
		time.Sleep(aftermath)
	}
	ended := time.Now()
	stopLoad()
	if load.Wait(); err != nil {
		return "", err
	}
	if err := checkPuts(clients[siteB], append(calls[siteA], calls[siteB]...)); err != nil {
		return "", err
	}
	if f.cutsSite {
		there, rest := summarize(calls[:siteB], began, ended), summarize(calls[siteB:], began, ended)
		return rest.cells(fmt.Sprintf(" (cut-off site: %d)", there.failed)), nil
	}
	return summarize(calls[:], began, ended).cells(""), nil
}

// Begins calls at even intervals, however many are open, and waits for the last ones.
func (b Benchmark) load(until context.Context, client Client, site string) (calls []*call) {
	var open sync.WaitGroup
	value, began := strings.Repeat("v", valueBytes), time.Now()
	for number := 0; until.Err() == nil; number++ {
		one := &call{planned: began.Add(time.Duration(float64(number) / b.Rate * float64(time.Second)))}
		// Two puts, then two gets: a client that alternates between two servers sends both to each.
		key := fmt.Sprintf("%s/%08d", site, number&^2)
		if number&2 == 0 {
			one.key = key
		}
		calls = append(calls, one)
		time.Sleep(time.Until(one.planned))
		open.Add(1)
		go func() {
			defer open.Done()
			ctx, cancel := context.WithDeadline(context.Background(), one.planned.Add(callTimeout))
			defer cancel()
			if one.key != "" {
				one.err = client.Put(ctx, key, value)
			} else {
				_, one.err = client.Keys(ctx, key)
			}
			one.ended = time.Now()
		}()
	}
	open.Wait()
	return calls
}

// Fails if the store lacks a put that it has acknowledged.
func checkPuts(client Client, calls []*call) error {
	stored := map[string]bool{}
	err := await("all keys are read", func() error {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		defer cancel()
		keys, err := client.Keys(ctx, "")
		for _, key := range keys {
			stored[key] = true
		}
		return err
	})
	for _, one := range calls {
		if err == nil && one.key != "" && one.err == nil && !stored[one.key] {
			err = fmt.Errorf("the acknowledged put of %s is lost", one.key)
		}
	}
	return err
}

type summary struct {
	pause     time.Duration
	failed    int
	latencies []time.Duration
}

// Sums up the calls of some sites between two moments.
func summarize(sites [][]*call, began, ended time.Time) (s summary) {
	for _, calls := range sites {
		// A pause may begin before the fault, and last to the end.
		acknowledged := []time.Time{calls[0].planned, ended}
		var first error
		for _, one := range calls {
			if one.key != "" && one.err == nil && one.ended.Before(ended) {
				acknowledged = append(acknowledged, one.ended)
			}
			switch {
			case one.ended.Before(began):
			case one.err == nil:
				s.latencies = append(s.latencies, one.ended.Sub(one.planned))
			default:
				s.latencies = append(s.latencies, callTimeout)
				if s.failed++; first == nil {
					first = one.err
					fmt.Fprintf(os.Stderr, "first failed call, after %d ms: %v\n", one.ended.Sub(began).Milliseconds(), first)
				}
			}
		}
		sort.Slice(acknowledged, func(i, j int) bool { return acknowledged[i].Before(acknowledged[j]) })
		for index, at := range acknowledged[1:] {
			if pause := at.Sub(acknowledged[index]); at.After(began) && pause > s.pause {
				s.pause = pause
			}
		}
	}
	return s
}

func (s summary) cells(note string) string {
	sort.Slice(s.latencies, func(i, j int) bool { return s.latencies[i] < s.latencies[j] })
	p99 := "failed"
	if latency := s.latencies[int(math.Ceil(0.99*float64(len(s.latencies))))-1]; latency < callTimeout {
		p99 = fmt.Sprint(latency.Milliseconds(), " ms")
	}
	return fmt.Sprintf("%d ms | %d of %d%s | %s", s.pause.Milliseconds(), s.failed, len(s.latencies), note, p99)
}
