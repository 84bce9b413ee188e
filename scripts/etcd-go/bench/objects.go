// Models the objects that Kubernetes keeps in its store, and checks every list and event against
// the model. An object's value follows from its key and its version, so no copy needs to be kept.

package bench

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Kubernetes gives up on a request after a minute too.
	requestTimeout = time.Minute
	// StampBytes is the smallest size of an object: each begins with the time when it was sent.
	StampBytes = 8
	// MaxObjectBytes is the largest size of an object.
	MaxObjectBytes = 1 << 20
	// The rest of a value begins at one of so many offsets in random bytes. It is a prime.
	offsets = 16_777_213
	// Objects are created in transactions of at most this size, by so many callers.
	createObjects, createBytes, creators = 100, 256 << 10, 16
)

// errWrong marks an answer that no overload can excuse.
var errWrong = errors.New("WRONG ANSWER")

func wrong(format string, values ...any) error {
	return fmt.Errorf("%w: %s", errWrong, fmt.Sprintf(format, values...))
}

// Object is a key as the store reports it. Its version is 1 when it is created.
type Object struct {
	Key, Value        []byte
	Version, Revision int64
}

// Event is an update, with the object as it was before.
type Event struct{ Object, Previous Object }

// Page is a part of a list. Its count includes the objects of later pages.
type Page struct {
	Objects  []Object
	Count    int
	Revision int64 // of the store
}

// Store is one API server's connection to its store.
type Store interface {
	// Create puts several objects in one transaction, and returns its revision.
	Create(ctx context.Context, keys, values []string) (int64, error)
	// Update puts an object if it is still at this revision, and returns the new revision.
	Update(ctx context.Context, key, value string, revision int64) (int64, error)
	// List reads the objects of a prefix from a key on. Revision 0 means the newest.
	List(ctx context.Context, prefix, from string, limit int, revision int64) (Page, error)
	// Watch returns when the watch exists. Each call of next waits for more events.
	Watch(ctx context.Context, prefix string, after int64) (next func() ([]Event, error), err error)
	Compact(ctx context.Context, revision int64) error
	Snapshot(ctx context.Context) (io.ReadCloser, error)
	Close() error
}

var programStart = time.Now()

// A resource is all objects of one kind.
type resource struct {
	prefix  string
	bytes   int     // of each object
	rate    float64 // updates a second
	random  string
	objects []objectState
	updates atomic.Int64 // begun so far
	newest  atomic.Int64 // the revision of the last acknowledged update
}

// What the store has acknowledged of one object.
type objectState struct {
	sync.Mutex
	version, revision int64
	isUnknown         bool // an update has failed, and may have taken effect
}

func (r *resource) key(index int) string { return fmt.Sprintf("%s%08d", r.prefix, index) }

func (r *resource) body(index int, version int64) string {
	offset := (int64(index)*1_000_003 + version*7_368_787) % offsets
	return r.random[offset:][:r.bytes-StampBytes]
}

func (r *resource) value(index int, version int64) string {
	return string(binary.BigEndian.AppendUint64(nil, uint64(time.Since(programStart)))) + r.body(index, version)
}

// Returns the index of an object, if its key and its value are right.
func (r *resource) check(object Object) (int, error) {
	index, err := strconv.Atoi(strings.TrimPrefix(string(object.Key), r.prefix))
	if err != nil || index < 0 || index >= len(r.objects) {
		return 0, wrong("%q is no key of %s", object.Key, r.prefix)
	}
	if len(object.Value) != r.bytes || string(object.Value[StampBytes:]) != r.body(index, object.Version) {
		return 0, wrong("version %d of %s has another value", object.Version, object.Key)
	}
	return index, nil
}

func (r *resource) create(stores []Store) error {
	batch := createBytes/r.bytes + 1
	if batch > createObjects {
		batch = createObjects
	}
	var taken atomic.Int64
	var failure firstError
	Together(creators, func(creator int) {
		for failure.get() == nil {
			first := int(taken.Add(int64(batch))) - batch
			var keys, values []string
			for index := first; index < first+batch && index < len(r.objects); index++ {
				keys, values = append(keys, r.key(index)), append(values, r.value(index, 1))
			}
			if len(keys) == 0 {
				return
			}
			ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
			revision, err := stores[creator%len(stores)].Create(ctx, keys, values)
			cancel()
			failure.set(err)
			for at := range keys {
				r.objects[first+at].version, r.objects[first+at].revision = 1, revision
			}
		}
	})
	return failure.get()
}

// Updates the next object. The stride is a prime, so all objects take turns, in a scattered order.
func (r *resource) update(store Store) error {
	index := int(r.updates.Add(1) * 179_424_673 % int64(len(r.objects)))
	state := &r.objects[index]
	state.Lock()
	defer state.Unlock()
	if err := r.resolve(store, index); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	revision, err := store.Update(ctx, r.key(index), r.value(index, state.version+1), state.revision)
	if err != nil {
		state.isUnknown = true
		return err
	}
	state.version, state.revision = state.version+1, revision
	for old := r.newest.Load(); old < revision && !r.newest.CompareAndSwap(old, revision); {
		old = r.newest.Load()
	}
	return nil
}

// Reads an object if its state is unknown. Nobody else may be updating it.
func (r *resource) resolve(store Store, index int) error {
	state := &r.objects[index]
	if !state.isUnknown {
		return nil
	}
	page, err := r.page(store, index, 1, 0)
	if err == nil {
		state.version, state.revision, state.isUnknown = page.Objects[0].Version, page.Objects[0].Revision, false
	}
	return err
}

// Reads and checks one page.
func (r *resource) page(store Store, first, limit int, revision int64) (Page, error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	page, err := store.List(ctx, r.prefix, r.key(first), limit, revision)
	if err != nil {
		return page, err
	}
	rest := len(r.objects) - first
	if limit > rest {
		limit = rest
	}
	if len(page.Objects) != limit || page.Count != rest {
		return page, wrong("a page has %d of %d objects, not %d of %d", len(page.Objects), page.Count, limit, rest)
	}
	for at, object := range page.Objects {
		index, err := r.check(object)
		if err != nil {
			return page, err
		}
		if index != first+at || (revision > 0 && object.Revision > revision) {
			return page, wrong("a list at revision %d has %s of revision %d in place %d", revision, object.Key, object.Revision, first+at)
		}
	}
	return page, nil
}

// Lists all objects in pages, at the revision of the first page. Returns that, and their versions.
func (r *resource) list(store Store, limit int) (revision int64, versions []int64, err error) {
	for len(versions) < len(r.objects) {
		page, err := r.page(store, len(versions), limit, revision)
		if err != nil {
			return 0, nil, fmt.Errorf("listing %s: %w", r.prefix, err)
		}
		if revision == 0 {
			revision = page.Revision
		}
		for _, object := range page.Objects {
			versions = append(versions, object.Version)
		}
	}
	return revision, versions, nil
}

// The current revision and versions, from the model. Nobody may be updating.
func (r *resource) current(store Store) (revision int64, versions []int64, err error) {
	for index := range r.objects {
		if err := r.resolve(store, index); err != nil {
			return 0, nil, err
		}
		versions = append(versions, r.objects[index].version)
	}
	page, err := r.page(store, 0, 1, 0)
	return page.Revision, versions, err
}

// A cache follows one resource with a watch, as an API server's watch cache does. Each event must
// bring the next version of its object, so a lost, repeated or reordered event is noticed.
type cache struct {
	resource *resource
	revision atomic.Int64
	stop     func()
	ended    chan struct{}
	failure  firstError
	// The watch's goroutine owns these until it has ended.
	versions []int64
	delays   Sample // from sending an update to receiving its event
}

func (r *resource) watch(store Store, revision int64, versions []int64) (*cache, error) {
	ctx, stop := context.WithCancel(context.Background())
	timer := time.AfterFunc(requestTimeout, stop)
	next, err := store.Watch(ctx, r.prefix, revision)
	timer.Stop()
	if err != nil {
		stop()
		return nil, fmt.Errorf("watching %s: %w", r.prefix, err)
	}
	c := &cache{resource: r, stop: stop, ended: make(chan struct{}), versions: append([]int64(nil), versions...)}
	c.revision.Store(revision)
	go func() {
		defer close(c.ended)
		defer stop()
		for {
			events, err := next()
			if err != nil && ctx.Err() != nil {
				return
			}
			for at := 0; at < len(events) && err == nil; at++ {
				err = c.apply(events[at])
			}
			if err != nil {
				c.failure.set(fmt.Errorf("watching %s: %w", r.prefix, err))
				return
			}
		}
	}()
	return c, nil
}

func (c *cache) apply(event Event) error {
	object := event.Object
	index, err := c.resource.check(object)
	if err != nil {
		return err
	}
	if object.Revision <= c.revision.Load() || object.Version != c.versions[index]+1 {
		return wrong("version %d of %s at revision %d follows version %d, and revision %d",
			object.Version, object.Key, object.Revision, c.versions[index], c.revision.Load())
	}
	if previous, err := c.resource.check(event.Previous); err != nil || previous != index || event.Previous.Version != c.versions[index] {
		return wrong("version %d of %s comes without the version before", object.Version, object.Key)
	}
	c.versions[index] = object.Version
	c.delays.Record(time.Since(programStart)-time.Duration(binary.BigEndian.Uint64(object.Value)), nil)
	c.revision.Store(object.Revision)
	return nil
}

// Waits for the events of all updates that are acknowledged by now.
func (c *cache) catchUp() error {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	newest := c.resource.newest.Load()
	if !Await(ctx, func() bool { return c.revision.Load() >= newest || c.failure.get() != nil }) {
		c.failure.set(fmt.Errorf("a watch of %s is at revision %d, not %d, after %v", c.resource.prefix, c.revision.Load(), newest, requestTimeout))
	}
	return c.failure.get()
}

// Ends the watch, and checks that it has received every update. Nobody may be updating.
func (c *cache) close() error {
	c.catchUp()
	c.stop()
	<-c.ended
	for index, version := range c.versions {
		if state := &c.resource.objects[index]; version != state.version && !state.isUnknown {
			c.failure.set(wrong("a watch left %s at version %d, not %d", c.resource.key(index), version, state.version))
			break
		}
	}
	return c.failure.get()
}

// A firstError keeps the first error of several goroutines.
type firstError struct{ first atomic.Pointer[error] }

func (f *firstError) set(err error) {
	if err != nil {
		f.first.CompareAndSwap(nil, &err)
	}
}

func (f *firstError) get() error {
	if err := f.first.Load(); err != nil {
		return *err
	}
	return nil
}
