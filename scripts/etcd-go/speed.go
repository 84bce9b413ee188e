// Measures programs that take etcd's flags, in turns, with etcd's own client: speed [FLAGS] NAME=PROGRAM...
// crates/bench/README.md describes the methods.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand"
	"net"
	"os"
	"os/signal"
	"outside"
	"outside/bench"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	// An event that takes longer to reach a watcher is an error.
	eventTimeout = 5 * time.Second
	// Calls that are unanswered this long after the end of their round are cancelled.
	callTimeout = 30 * time.Second
)

var (
	cases    = flag.String("cases", "put:64,put:1024,get:64,get:1024", "what is measured, each as NAME or NAME:CALLERS")
	chosen   = flag.String("sides", "", "only these sides, in this order; the last one is the baseline (default all)")
	engine   = flag.String("engine", "", "Synod's engine: memory or disk")
	length   = flag.Duration("time", 2*time.Second, "the length of a round")
	rate     = flag.Float64("rate", 0, "plan so many calls a second, and count latency from the planned start")
	fraction = flag.Float64("load", 0, "like -rate, with this fraction of what the baseline reaches in a first round")
	garbage  = flag.Int("gogc", 100, "GOGC of the client alone")

	members     = positive("members", 3, "members of each cluster")
	rounds      = positive("rounds", 3, "rounds of each case; the median is told")
	hosts       = positive("hosts", 4, "loopback addresses that the callers come from")
	keys        = positive("keys", 1000, "keys of puts, gets and swaps")
	valueBytes  = positive("value-bytes", 256, "the size of their values")
	objects     = positive("objects", 10_000, "objects that are listed and counted")
	objectBytes = positive("object-bytes", 2048, "the size of those objects")
	page        = positive("page", 500, "objects in a page of a list")
	updateBytes = positive("update-bytes", 4096, "the size of a value in kube-updates")
	largeBytes  = positive("large-bytes", 100_000, "the size of a value in large")
	watchers    = positive("watchers", 400, "watchers in fan-out")

	scale        = flag.Float64("scale", 1, "steady, restart: multiplies all counts and rates")
	pods         = flag.Uint("pods", 0, "steady, restart: the number of pods (default 30000 and 150000)")
	podBytes     = positive("pod-bytes", 10_000, "steady, restart: the size of a pod")
	nodeBytes    = positive("node-bytes", 15_000, "steady, restart: the size of a node")
	compactEvery = flag.Duration("compact-every", 150*time.Second, "steady, restart: the time between compactions")
	steadyLength = flag.Duration("steady", 320*time.Second, "steady: the time at the real rates")
	steps        = flag.Uint("steps", 5, "steady: the steps of the search for the highest rates")
	stepLength   = flag.Duration("step", 20*time.Second, "steady: the length of a step; restart: the time before the restart")
)

// A count is the value of a flag that must be at least 1.
type count int

func (c *count) String() string { return strconv.Itoa(int(*c)) }

func (c *count) Set(text string) error {
	number, err := strconv.Atoi(text)
	if err != nil || number < 1 {
		return errors.New("give a whole number, at least 1")
	}
	*c = count(number)
	return nil
}

func positive(name string, value int, usage string) *int {
	flag.Var((*count)(&value), name, usage)
	return &value
}

// A side is one of the stores that are compared.
type side struct {
	name, program string
	cluster       *outside.Cluster
	servers       bench.Servers
	clients       map[int]*clientv3.Client // by host
	filled        map[string]bool          // the formats of the keys that are stored
	rounds        int
}

// Starts a new cluster. If it is the only one, its processes are named, for a profiler.
func (s *side) start(isAlone bool) {
	// Synod ignores the first flag. The quota is far above what any case stores.
	program, flags := s.program, []string{"--snapshot-count=10000", fmt.Sprint("--quota-backend-bytes=", int64(64<<30))}
	if outside.Must(os.Stat(program)).IsDir() {
		program, flags = filepath.Join(program, "synod-gateway"), []string{"--like-etcd"}
	}
	*s = side{name: s.name, program: s.program, clients: map[int]*clientv3.Client{}, filled: map[string]bool{}}
	s.cluster = outside.Start(program, *members, "http", flags...)
	for _, process := range s.cluster.Processes {
		s.servers = append(s.servers, process.Pid)
	}
	for host := 0; host < *hosts; host++ {
		s.clients[host] = s.connect(host)
	}
	if isAlone {
		fmt.Printf("%s serves at %s: %v\n", s.name, strings.Join(s.cluster.Addresses, ","), s.servers)
	}
}

// Connects to all members from an address of the host's own, since Synod tells callers apart by
// their addresses.
func (s *side) connect(host int) *clientv3.Client {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, byte(host/250), byte(2+host%250))}}
	dial := func(ctx context.Context, to string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", to) }
	return outside.Must(clientv3.New(clientv3.Config{
		Endpoints:   s.cluster.Addresses,
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
		Logger:      zap.NewNop(),
	}))
}

func (s *side) host(number int) *clientv3.Client { return s.clients[number%*hosts] }

func (s *side) stop() {
	for _, client := range s.clients {
		client.Close()
	}
	// The data is thrown away, and an orderly stop of etcd waits for seconds.
	kill(s.servers.Processes())
	s.cluster.Stop()
}

func kill(processes []int) {
	for _, pid := range processes {
		syscall.Kill(pid, syscall.SIGKILL)
	}
}

// Stores a value under so many numbered keys, unless they are there.
func (s *side) fill(ctx context.Context, format string, count int, value string) {
	if s.filled[format] {
		return
	}
	s.filled[format] = true
	var puts []clientv3.Op
	for number := 0; number < count; number++ {
		puts = append(puts, clientv3.OpPut(fmt.Sprintf(format, number), value))
		if len(puts) == 100 || (len(puts)+1)*len(value) > 1e6 || number == count-1 {
			outside.Must(s.host(0).Txn(ctx).Then(puts...).Commit())
			puts = nil
		}
	}
}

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

// The workloads that "-cases workloads" measures.
func mainWorkloads() []workload {
	size := func(bytes *int) string {
		if *bytes%1024 == 0 {
			return bench.Commas(*bytes/1024) + " KiB"
		}
		return bench.Size(float64(*bytes))
	}
	return []workload{
		{"puts", "puts of " + size(valueBytes) + ", from one address", 256, puts},
		{"gets", "gets of " + size(valueBytes) + ", from one address", 256, gets},
		{"kube-updates", "Kubernetes' guarded updates of " + size(updateBytes) + ", with three prefix watches", 96, updates},
		{"kube-lists", fmt.Sprintf("listing a page of %s objects of %s", bench.Commas(*page), size(objectBytes)), 3, lists},
		{"counts", "counting " + bench.Commas(*objects) + " keys", 3, counts},
		{"fan-out", "one put, until " + bench.Commas(*watchers) + " watchers have received it", 1, fanOut},
		{"lock", "taking and releasing one contended lock", 16, lock},
		{"registry", "granting a lease, putting a key, renewing and revoking", 64, registry},
		{"stm", "swapping two keys with etcd's STM", 32, swaps},
		{"mixed", "90 % gets and 10 % puts, from four unequal hosts", 169, mixed},
		{"large", "puts of " + size(largeBytes), 8, large},
	}
}

// The workloads that "-cases all" adds.
var modestWorkloads = []workload{
	{"puts+modest", "puts, beside a modest caller", 256, besideModest(puts, (*round).put)},
	{"gets+modest", "gets, beside a modest caller", 256, besideModest(gets, (*round).get)},
	{"kube-lists+modest", "listing a page, beside a modest caller", 3, besideModest(lists, (*round).put)},
}

// Puts and gets in a store that holds nothing else.
var plainWorkloads = []workload{
	{"put", "put", 64, plain((*round).put)},
	{"get", "get", 64, plain((*round).get)},
}

const smallKey, objectKey, plainKey = "k/%08d", "objects/%08d", "%016d"

func randomKey(format string) string { return fmt.Sprintf(format, rand.Intn(*keys)) }

func errorOf[T any](_ T, err error) error { return err }

func (r *round) put(host int, key string) error {
	return errorOf(r.host(host).Put(r.ctx, key, r.value))
}

func (r *round) get(host int, key string) error {
	answer, err := r.host(host).Get(r.ctx, key)
	if err == nil && (len(answer.Kvs) != 1 || string(answer.Kvs[0].Value) != r.value) {
		return fmt.Errorf("%s has a wrong value", key)
	}
	return err
}

func plain(request func(*round, int, string) error) func(*round) call {
	return func(r *round) call {
		r.fill(r.ctx, plainKey, *keys, r.value)
		return func(int) error { return request(r, 0, randomKey(plainKey)) }
	}
}

func puts(r *round) call { return func(int) error { return r.put(0, randomKey(smallKey)) } }
func gets(r *round) call { return func(int) error { return r.get(0, randomKey(smallKey)) } }

// Moves all callers of a workload to the first host, and adds a modest caller on the second.
func besideModest(busy func(*round) call, request func(*round, int, string) error) func(*round) call {
	return func(r *round) call {
		outside.Must(0, r.put(1, "modest"))
		r.modest = func() error { return request(r, 1, "modest") }
		call := busy(r)
		return func(int) error { return call(0) }
	}
}

// Watches the round's prefix, and passes on the revision of each event. Revisions must rise.
func (r *round) watch(host int, heard func(revision int64)) {
	answers := r.host(host).Watch(r.ctx, r.prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	check := func(err error) {
		if err != nil {
			r.watchError.CompareAndSwap(nil, &err)
		}
	}
	created := <-answers
	check(created.Err())
	go func() {
		var last int64
		for answer := range answers {
			check(answer.Err())
			for _, event := range answer.Events {
				if event.Kv.ModRevision <= last {
					check(fmt.Errorf("a watcher received revision %d after %d", event.Kv.ModRevision, last))
					continue
				}
				last = event.Kv.ModRevision
				heard(last)
			}
		}
	}()
}

// Returns values that differ in every byte, since Synod's history stores equal bytes only once.
func changingValues(bytes int) func() string {
	const offsets = 4096
	random := bench.RandomBytes(bytes + offsets)
	return func() string { return random[rand.Intn(offsets):][:bytes] }
}

// Kubernetes' update: a put if the key is unchanged, and otherwise a get.
func guardedUpdate(ctx context.Context, client *clientv3.Client, key, value string, revision int64) (*clientv3.TxnResponse, error) {
	isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
	return client.Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
}

// Each caller updates an object of its own, through one of three API servers that watch them all.
func updates(r *round) call {
	const apiServers = 3
	var unheard atomic.Int64
	for host := 0; host < apiServers; host++ {
		r.watch(host, func(int64) { unheard.Add(-1) })
	}
	r.finish = func() error {
		ctx, cancel := context.WithTimeout(r.ctx, eventTimeout)
		defer cancel()
		if !bench.Await(ctx, func() bool { return unheard.Load() == 0 }) {
			return fmt.Errorf("the watchers lack %d events", unheard.Load())
		}
		return nil
	}
	value, revisions := changingValues(*updateBytes), make([]int64, r.callers)
	return func(caller int) error {
		key := fmt.Sprintf("%s%08d", r.prefix, caller)
		answer, err := guardedUpdate(r.ctx, r.host(caller%apiServers), key, value(), revisions[caller])
		if err != nil {
			return err
		}
		if !answer.Succeeded {
			for _, current := range answer.Responses[0].GetResponseRange().Kvs {
				revisions[caller] = current.ModRevision
			}
			return fmt.Errorf("the guard of %s failed", key)
		}
		revisions[caller] = answer.Header.Revision
		unheard.Add(apiServers)
		return nil
	}
}

// Each page begins at a random object, and comes with the count of all objects from there on.
func lists(r *round) call {
	size := min(*page, *objects)
	return func(caller int) error {
		first := rand.Intn(max(*objects-2*size, 1))
		answer, err := r.host(caller).Get(r.ctx, fmt.Sprintf(objectKey, first),
			clientv3.WithRange(clientv3.GetPrefixRangeEnd("objects/")), clientv3.WithLimit(int64(size)))
		if err == nil && (len(answer.Kvs) != size || int(answer.Count) != *objects-first) {
			return fmt.Errorf("a page has %d of %d objects, not %d of %d", len(answer.Kvs), answer.Count, size, *objects-first)
		}
		return err
	}
}

func counts(r *round) call {
	return func(caller int) error {
		answer, err := r.host(caller).Get(r.ctx, "objects/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && int(answer.Count) != *objects {
			return fmt.Errorf("the count is %d, not %d", answer.Count, *objects)
		}
		return err
	}
}

// A put is complete when every watcher has received it.
func fanOut(r *round) call {
	type delivery struct {
		heard    atomic.Int64
		complete chan struct{}
	}
	var mutex sync.Mutex
	deliveries := map[int64]*delivery{}
	// An event may arrive before the answer to its put.
	deliveryOf := func(revision int64) *delivery {
		mutex.Lock()
		defer mutex.Unlock()
		if deliveries[revision] == nil {
			deliveries[revision] = &delivery{complete: make(chan struct{})}
		}
		return deliveries[revision]
	}
	for number := 0; number < *watchers; number++ {
		r.watch(number, func(revision int64) {
			if one := deliveryOf(revision); int(one.heard.Add(1)) == *watchers {
				close(one.complete)
			}
		})
	}
	return func(caller int) error {
		answer, err := r.host(0).Put(r.ctx, fmt.Sprintf("%s%08d", r.prefix, caller), r.value)
		if err != nil {
			return err
		}
		one := deliveryOf(answer.Header.Revision)
		select {
		case <-one.complete:
			return nil
		case <-time.After(eventTimeout):
			return fmt.Errorf("only %d of %d watchers received a put", one.heard.Load(), *watchers)
		}
	}
}

func lock(r *round) call {
	var locks []*concurrency.Mutex
	for caller := 0; caller < r.callers; caller++ {
		session := outside.Must(concurrency.NewSession(r.host(caller), concurrency.WithContext(r.ctx)))
		r.cleanup = append(r.cleanup, session.Close)
		locks = append(locks, concurrency.NewMutex(session, r.prefix+"lock"))
	}
	return func(caller int) error {
		if err := locks[caller].Lock(r.ctx); err != nil {
			return err
		}
		return locks[caller].Unlock(r.ctx)
	}
}

// The life of an entry in a service registry.
func registry(r *round) call {
	return func(caller int) error {
		client := r.host(caller)
		lease, err := client.Grant(r.ctx, 30)
		if err != nil {
			return err
		}
		return errors.Join(
			errorOf(client.Put(r.ctx, fmt.Sprintf("service/%08d", caller), r.value, clientv3.WithLease(lease.ID))),
			errorOf(client.KeepAliveOnce(r.ctx, lease.ID)),
			errorOf(client.Revoke(r.ctx, lease.ID)))
	}
}

// Swaps a key of the lower half with one of the upper half.
func swaps(r *round) call {
	half := (*keys + 1) / 2
	return func(caller int) error {
		low, high := fmt.Sprintf(smallKey, rand.Intn(half)), fmt.Sprintf(smallKey, *keys-1-rand.Intn(half))
		swap := func(stm concurrency.STM) error {
			lowValue, highValue := stm.Get(low), stm.Get(high)
			stm.Put(low, highValue)
			stm.Put(high, lowValue)
			return nil
		}
		return errorOf(concurrency.NewSTM(r.host(caller), swap, concurrency.WithAbortContext(r.ctx)))
	}
}

// Of 169 callers, the hosts have 128, 32, 8 and 1. Other numbers are split in the same proportion.
func mixed(r *round) call {
	firstCallers := []int{128, 160, 168}
	return func(caller int) error {
		host := sort.SearchInts(firstCallers, caller*169/r.callers+1)
		if rand.Intn(10) == 0 {
			return r.put(host, randomKey(smallKey))
		}
		return r.get(host, randomKey(smallKey))
	}
}

func large(r *round) call {
	value := changingValues(*largeBytes)
	return func(caller int) error {
		return errorOf(r.host(caller%2).Put(r.ctx, fmt.Sprintf("large/%08d", caller), value()))
	}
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
		results := make([][]bench.Result, len(sides))
		for turn := 0; turn < *rounds*len(sides); turn++ {
			at := turn % len(sides)
			results[at] = append(results[at], sides[at].measure(w, planned))
		}
		for at, s := range sides {
			median := bench.Median(results[at])
			fmt.Printf("%-*s %-6s %v\n", width, w.name, s.name, median)
			isBaseline := at == last && last > 0
			ok = ok && (isBaseline || median.Failures.Errors == 0)
		}
		for at, s := range sides[:last] {
			row := bench.Row{Workload: w.title, Callers: w.callers, Store: bench.Median(results[at]), Baseline: bench.Median(results[last])}
			fmt.Printf("%-*s %s / %s: %s\n", width, w.name, s.name, sides[last].name, row.Ratios())
			tables[at] = append(tables[at], row)
		}
	}
	for at, rows := range tables {
		fmt.Print("\n", bench.Table(sides[at].name, sides[last].name, rows, *rate > 0 || *fraction > 0))
	}
	return ok
}

// An apiServer is a bench.Store that calls as Kubernetes does.
type apiServer struct{ client *clientv3.Client }

func objectOf(kv *mvccpb.KeyValue) bench.Object {
	if kv == nil {
		return bench.Object{}
	}
	return bench.Object{Key: kv.Key, Value: kv.Value, Version: kv.Version, Revision: kv.ModRevision}
}

func (a apiServer) Create(ctx context.Context, keys, values []string) (int64, error) {
	var puts []clientv3.Op
	for at, key := range keys {
		puts = append(puts, clientv3.OpPut(key, values[at]))
	}
	answer, err := a.client.Txn(ctx).Then(puts...).Commit()
	if err != nil {
		return 0, err
	}
	return answer.Header.Revision, nil
}

func (a apiServer) Update(ctx context.Context, key, value string, revision int64) (int64, error) {
	answer, err := guardedUpdate(ctx, a.client, key, value, revision)
	if err != nil {
		return 0, err
	}
	if !answer.Succeeded {
		return 0, fmt.Errorf("the guard of %s failed", key)
	}
	return answer.Header.Revision, nil
}

func (a apiServer) List(ctx context.Context, prefix, from string, limit int, revision int64) (bench.Page, error) {
	answer, err := a.client.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)),
		clientv3.WithLimit(int64(limit)), clientv3.WithRev(revision))
	if err != nil {
		return bench.Page{}, err
	}
	page := bench.Page{Count: int(answer.Count), Revision: answer.Header.Revision}
	for _, kv := range answer.Kvs {
		page.Objects = append(page.Objects, objectOf(kv))
	}
	return page, nil
}

func (a apiServer) Watch(ctx context.Context, prefix string, after int64) (func() ([]bench.Event, error), error) {
	answers := a.client.Watch(clientv3.WithRequireLeader(ctx), prefix, clientv3.WithPrefix(), clientv3.WithRev(after+1),
		clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	next := func() (events []bench.Event, err error) {
		answer, isOpen := <-answers
		if !isOpen {
			return nil, errors.New("the watch has ended")
		}
		for _, event := range answer.Events {
			events = append(events, bench.Event{Object: objectOf(event.Kv), Previous: objectOf(event.PrevKv)})
		}
		return events, answer.Err()
	}
	return next, errorOf(next())
}

func (a apiServer) Compact(ctx context.Context, revision int64) error {
	return errorOf(a.client.Compact(ctx, revision))
}

func (a apiServer) Snapshot(ctx context.Context) (io.ReadCloser, error) {
	return a.client.Snapshot(ctx)
}
func (a apiServer) Close() error { return a.client.Close() }

// A scenario is a benchmark of Kubernetes. The sides run it one after the other, on new clusters.
type scenario struct {
	name, title string
	pods        int
	run         func(bench.Kubernetes, bench.Subject) (rows []string, err error)
}

var allScenarios = []scenario{
	{"steady", "a Kubernetes cluster of 5,000 nodes, and then multiples of its rates", 30_000, bench.Kubernetes.Steady},
	{"restart", "beside those rates, three API servers list all pods, and a snapshot is saved", 150_000, bench.Kubernetes.Restart},
}

func (one scenario) sizes() bench.Kubernetes {
	if *pods > 0 {
		one.pods = int(*pods)
	}
	return bench.Kubernetes{Scale: *scale, Pods: one.pods, PodBytes: *podBytes, NodeBytes: *nodeBytes, Page: *page,
		Length: *steadyLength, Step: *stepLength, Steps: int(*steps), CompactEvery: *compactEvery}
}

// Reports whether all sides passed.
func (one scenario) compare(sides []*side) (ok bool) {
	ok = true
	var table []string
	fmt.Printf("%s: %s\n", one.name, one.title)
	for _, s := range sides {
		s.start(len(sides) == 1)
		connect := func(host int) bench.Store { return apiServer{s.connect(host)} }
		rows, err := one.run(one.sizes(), bench.Subject{Name: s.name, Servers: s.servers, Connect: connect})
		s.stop()
		if table = append(table, rows...); err != nil {
			fmt.Printf("%-6s FAILED %s: %v\n", s.name, one.name, err)
			ok = false
		} else {
			fmt.Printf("%-6s passed the checks of %s\n", s.name, one.name)
		}
	}
	fmt.Print("\n", bench.KubernetesTable(table), "\n")
	return ok
}

func allWorkloads() []workload {
	return append(append(mainWorkloads(), modestWorkloads...), plainWorkloads...)
}

func usage() {
	fmt.Fprint(os.Stderr, "Usage: scripts/etcd-clients.sh speed [FLAGS] [NAME=PROGRAM]...\n\n",
		"The sides are those named here, then Synod and etcd. A PROGRAM takes etcd's flags, or is a directory\n",
		"with a build of Synod.\n\nCases, with their callers:\n")
	for _, w := range allWorkloads() {
		fmt.Fprintf(os.Stderr, "  %-22s %s\n", fmt.Sprint(w.name, ":", w.callers), w.title)
	}
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "workloads", "the cases from puts to large")
	fmt.Fprintf(os.Stderr, "  %-22s %s\n", "all", "those, and the cases with a modest caller")
	for _, one := range allScenarios {
		fmt.Fprintf(os.Stderr, "  %-22s %s\n", one.name, one.title)
	}
	fmt.Fprint(os.Stderr, "\nFlags:\n")
	flag.PrintDefaults()
}

// Ends the program after a wrong command line.
func refuse(format string, values ...any) {
	fmt.Fprintf(os.Stderr, "speed: "+format+"; -help lists the cases and flags\n", values...)
	os.Exit(2)
}

func parseCases() (workloads []workload, scenarios []scenario) {
	all := allWorkloads()
	for _, one := range strings.Split(*cases, ",") {
		name, callers, hasCallers := strings.Cut(one, ":")
		at := slices.IndexFunc(all, func(w workload) bool { return w.name == name })
		scenarioAt := slices.IndexFunc(allScenarios, func(s scenario) bool { return s.name == one })
		switch {
		case scenarioAt >= 0:
			scenarios = append(scenarios, allScenarios[scenarioAt])
		case one == "workloads":
			workloads = append(workloads, mainWorkloads()...)
		case one == "all":
			workloads = append(append(workloads, mainWorkloads()...), modestWorkloads...)
		case at < 0:
			refuse("there is no case %q", one)
		default:
			w := all[at]
			w.name = one
			if hasCallers && (*count)(&w.callers).Set(callers) != nil {
				refuse("%q needs a number of callers, at least 1", one)
			}
			workloads = append(workloads, w)
		}
	}
	return workloads, scenarios
}

func parseSides() (sides []*side) {
	for _, argument := range flag.Args() {
		name, program, _ := strings.Cut(argument, "=")
		if _, err := os.Stat(program); err != nil {
			refuse("%q isn't NAME=PROGRAM with a path that exists, and flags must come first", argument)
		}
		sides = append(sides, &side{name: name, program: program})
	}
	if len(sides) == 0 {
		refuse("name a side")
	}
	if *chosen == "" {
		return sides
	}
	var some []*side
	for _, name := range strings.Split(*chosen, ",") {
		at := slices.IndexFunc(sides, func(s *side) bool { return s.name == name })
		if at < 0 {
			refuse("there is no side %q", name)
		}
		some = append(some, &side{name: name, program: sides[at].program})
	}
	return some
}

func checkFlags(scenarios []scenario) {
	switch {
	case min(*length, *steadyLength, *stepLength, *compactEvery) <= 0 || !(*scale > 0):
		refuse("-time, -steady, -step, -compact-every and -scale must be positive")
	case *rate < 0 || *fraction < 0 || (*rate > 0 && *fraction > 0):
		refuse("give either -rate or -load, with a positive number")
	case min(*podBytes, *nodeBytes) < bench.StampBytes || max(*podBytes, *nodeBytes) > bench.MaxObjectBytes:
		refuse("-pod-bytes and -node-bytes must be between %d and %d", bench.StampBytes, bench.MaxObjectBytes)
	case !slices.Contains([]string{"", "memory", "disk"}, *engine):
		refuse("there is no engine %q", *engine)
	}
	for _, one := range scenarios {
		if needed, free := one.sizes().DiskBytes(*members), bench.FreeDisk(os.TempDir()); needed > free/2 {
			refuse("%s needs about %s, which is more than half of the %s that are free in %s: give fewer -pods or -members",
				one.name, bench.Size(needed), bench.Size(free), os.TempDir())
		}
	}
}

func main() {
	flag.Usage = usage
	flag.Parse()
	workloads, scenarios := parseCases()
	sides := parseSides()
	checkFlags(scenarios)
	if *engine != "" {
		os.Setenv("SYNOD_ENGINE", *engine)
	}
	debug.SetGCPercent(*garbage)

	// All files are in one directory, which every way out removes.
	scratch := outside.Must(os.MkdirTemp("", "speed"))
	os.Setenv("TMPDIR", scratch)
	var exiting sync.Mutex
	exit := func(reason any) {
		exiting.Lock()
		kill(bench.Descendants(os.Getpid()))
		os.RemoveAll(scratch)
		if reason == nil {
			os.Exit(0)
		}
		fmt.Fprintln(os.Stderr, "speed:", reason)
		os.Exit(1)
	}
	defer func() { exit(recover()) }()
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	signal.Ignore(syscall.SIGPIPE)
	go func() { exit(<-signals) }()
	go func() { exit(bench.AwaitShortage(scratch)) }()

	ok := len(workloads) == 0 || compare(sides, workloads)
	for _, one := range scenarios {
		ok = one.compare(sides) && ok
	}
	if !ok {
		exit("there were errors")
	}
}
