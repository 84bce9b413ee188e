//go:build etcd_client

// The main workloads, and the calls that all workloads share.

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"outside"
	"outside/bench"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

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
	if err == nil && (len(answer.Kvs) != 1 || (!r.isFloor && string(answer.Kvs[0].Value) != r.value)) {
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

// Watches the round's prefix, with previous values.
func (r *round) watch(host int, heard func(revision int64)) {
	r.watchKey(host, r.prefix, heard, clientv3.WithPrefix(), clientv3.WithPrevKV())
}

// Watches a key, and passes on the revision of each event. Revisions must rise.
func (r *round) watchKey(host int, key string, heard func(revision int64), options ...clientv3.OpOption) {
	options = append(options, clientv3.WithCreatedNotify())
	answers := r.host(host).Watch(r.ctx, key, options...)
	check := func(err error) {
		if err != nil {
			r.watchError.CompareAndSwap(nil, &err)
		}
	}
	created := <-answers
	// Each new stream has a new token, which a member of etcd that lags may refuse.
	for retries := 0; *secure && (!created.Created || created.Err() != nil) && retries < 5; retries++ {
		fmt.Printf("%s refused a watch before the round, so it is tried again: %v\n", r.name, created.Err())
		answers = r.host(host).Watch(r.ctx, key, options...)
		created = <-answers
	}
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

// Makes the round last until no event is outstanding.
func (r *round) expectEvents(unheard *atomic.Int64) {
	r.finish = func() error {
		ctx, cancel := context.WithTimeout(r.ctx, eventTimeout)
		defer cancel()
		if !bench.Await(ctx, func() bool { return unheard.Load() == 0 }) {
			return fmt.Errorf("the watchers lack %d events", unheard.Load())
		}
		return nil
	}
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

func updates(r *round) call { return updatesOfSize(r, *updateBytes) }

// Each caller updates an object of its own, through one of three API servers that watch them all.
func updatesOfSize(r *round, bytes int) call {
	const apiServers = 3
	var unheard atomic.Int64
	for host := 0; host < apiServers; host++ {
		r.watch(host, func(int64) { unheard.Add(-1) })
	}
	r.expectEvents(&unheard)
	value, revisions := changingValues(bytes), make([]int64, r.callers)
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
		if err == nil && (len(answer.Kvs) != size || (!r.isFloor && int(answer.Count) != *objects-first)) {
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
