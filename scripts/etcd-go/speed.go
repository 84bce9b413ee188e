// Measures programs that take etcd's flags, in turns, with etcd's own client: speed [FLAGS] NAME=PROGRAM...
package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"outside"
	"path/filepath"
	"runtime/debug"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const keys = 1000

var (
	members = flag.Int("members", 3, "members of each cluster")
	rounds  = flag.Int("rounds", 3, "rounds of each case; the median is told")
	length  = flag.Duration("time", 2*time.Second, "the length of a round")
	cases   = flag.String("cases", "put:64,put:1024,get:64,get:1024", "calls, and how many callers make them")
	value   = strings.Repeat("v", 256)
)

// Microseconds of processor time that a process has taken, and the same for all its descendants.
func used(pid string) (own, below float64) {
	threads, _ := filepath.Glob("/proc/" + pid + "/task/*")
	for _, thread := range threads {
		var ns float64
		times, _ := os.ReadFile(thread + "/schedstat")
		fmt.Sscan(string(times), &ns)
		own += ns / 1000
		children, _ := os.ReadFile(thread + "/children")
		for _, child := range strings.Fields(string(children)) {
			its, theirs := used(child)
			below += its + theirs
		}
	}
	return own, below
}

type side struct {
	name    string
	cluster *outside.Cluster
	client  *clientv3.Client
}

func (s side) used() (servers, client float64) {
	for _, process := range s.cluster.Processes {
		own, below := used(strconv.Itoa(process.Pid))
		servers += own + below
	}
	client, _ = used("self")
	return servers, client
}

func (s side) call(kind string, number int) {
	key := fmt.Sprintf("%016d", number)
	if kind == "put" {
		outside.Must(s.client.Put(context.Background(), key, value))
	} else if string(outside.Must(s.client.Get(context.Background(), key)).Kvs[0].Value) != value {
		panic("a wrong value")
	}
}

func together(callers int, work func(int)) {
	var all sync.WaitGroup
	all.Add(callers)
	for number := 0; number < callers; number++ {
		go func(number int) { work(number); all.Done() }(number)
	}
	all.Wait()
}

type result struct{ rate, servers, client float64 }

func (s side) round(kind string, callers int) result {
	var done atomic.Int64
	serversBefore, clientBefore := s.used()
	began := time.Now()
	together(callers, func(int) {
		for ; time.Since(began) < *length; done.Add(1) {
			s.call(kind, rand.Intn(keys))
		}
	})
	calls, seconds := float64(done.Load()), time.Since(began).Seconds()
	servers, client := s.used()
	return result{calls / seconds, (servers - serversBefore) / calls, (client - clientBefore) / calls}
}

func main() {
	garbage := flag.Int("gogc", 100, "GOGC of the client alone")
	flag.Parse()
	debug.SetGCPercent(*garbage)
	var sides []side
	for _, argument := range flag.Args() {
		name, program, _ := strings.Cut(argument, "=")
		cluster := outside.Start(program, *members, "http")
		defer cluster.Stop()
		one := side{name, cluster, outside.Must(clientv3.New(clientv3.Config{Endpoints: cluster.Addresses}))}
		defer one.client.Close()
		together(keys, func(number int) { one.call("put", number) })
		sides = append(sides, one)
	}
	for _, one := range strings.Split(*cases, ",") {
		kind, callers, _ := strings.Cut(one, ":")
		results := make([][]result, len(sides))
		for turn := 0; turn < *rounds*len(sides); turn++ {
			at := turn % len(sides)
			results[at] = append(results[at], sides[at].round(kind, outside.Must(strconv.Atoi(callers))))
		}
		for at, all := range results {
			sort.Slice(all, func(i, j int) bool { return all[i].rate < all[j].rate })
			median := all[len(all)/2]
			fmt.Printf("%-9s %-6s %6.0f a second (%.0f to %.0f); for a call the servers take %.1f us, the client %.1f us\n",
				one, sides[at].name, median.rate, all[0].rate, all[len(all)-1].rate, median.servers, median.client)
		}
	}
}
