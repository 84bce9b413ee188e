// Package sites measures what faults cost the clients of a store that spans three sites. It emulates
// the hosts, their network and their disks in this process, and needs Linux. tests/bench/README.md
// describes the method.
package sites

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

// The sites. The first two have two servers each, and the clients.
const (
	siteA = iota
	siteB
	siteWitness
	siteCount
)

var siteNames = [siteCount]string{"a", "b", "witness"}

// The round trip between two different hosts at these sites.
func roundTrip(from, to int) time.Duration {
	switch {
	case from == to:
		return 2 * time.Millisecond
	case from == siteWitness || to == siteWitness:
		return 60 * time.Millisecond
	default:
		return 30 * time.Millisecond
	}
}

// A network carries IP packets between hosts, and delays them. It does that itself, since not every
// kernel has netem.
type network struct {
	hosts  map[[4]byte]*host // not changed once packets flow
	cutOff [siteCount]atomic.Bool
	closed chan struct{}
}

// A host is a network namespace, with a TUN device as its only link.
//
// A namespace and a seccomp filter belong to a thread, and pass to what that thread creates. So each
// host has a thread of its own, which opens its sockets and starts its processes.
type host struct {
	id, site int
	address  net.IP
	device   *os.File
	disk     *disk
	work     chan func()
}

// Creates one host at each of these sites, with ids from 1. With `hasDisks`, syncs can be delayed.
func newNetwork(sites []int, hasDisks bool) (*network, []*host, error) {
	n := &network{hosts: map[[4]byte]*host{}, closed: make(chan struct{})}
	var hosts []*host
	for index, site := range sites {
		address := [4]byte{10, 77, byte(site), byte(index + 1)}
		h := &host{id: index + 1, site: site, address: address[:], work: make(chan func())}
		n.hosts[address], hosts = h, append(hosts, h)
		go func() {
			// The thread is never unlocked, so it ends with this goroutine.
			runtime.LockOSThread()
			for work := range h.work {
				work()
			}
		}()
		if err := h.do(func() error { return h.boot(hasDisks) }); err != nil {
			n.close()
			return nil, nil, err
		}
	}
	for _, h := range hosts {
		go n.forward(h)
	}
	return n, hosts, nil
}

// Runs a function on the host's thread.
func (h *host) do(work func() error) error {
	result := make(chan error)
	h.work <- func() { result <- work() }
	return <-result
}

func (h *host) boot(hasDisk bool) error {
	if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
		return fmt.Errorf("cannot make a network namespace; run this as root: %w", err)
	}
	device, err := syscall.Open("/dev/net/tun", syscall.O_RDWR|syscall.O_CLOEXEC|syscall.O_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("cannot open /dev/net/tun: %w", err)
	}
	request := struct {
		name  [16]byte
		flags uint16
		_     [22]byte
	}{flags: syscall.IFF_TUN | syscall.IFF_NO_PI}
	copy(request.name[:], "link")
	err = ioctl(device, syscall.TUNSETIFF, unsafe.Pointer(&request))
	h.device = os.NewFile(uintptr(device), "tun")
	if err != nil {
		return fmt.Errorf("cannot make a TUN device: %w", err)
	}
	setup := fmt.Sprintf("ip link set lo up && ip address add %s/16 dev link && ip link set dev link up", h.address)
	if output, err := exec.Command("sh", "-c", setup).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", setup, err, output)
	}
	if hasDisk {
		h.disk, err = newDisk()
	}
	return err
}

func ioctl(file int, request uintptr, argument unsafe.Pointer) error {
	if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(file), request, uintptr(argument)); errno != 0 {
		return errno
	}
	return nil
}

// Connects from this host. Only peers at its own site are dialed, so this never takes long.
func (h *host) dial(ctx context.Context, address string) (connection net.Conn, err error) {
	err = h.do(func() error {
		connection, err = (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "tcp", address)
		return err
	})
	return connection, err
}

type packet struct {
	bytes []byte
	due   time.Time
}

// Takes the packets that a host sends, until its device is closed. Each link is a queue in order.
func (n *network) forward(from *host) {
	const headerBytes, destinationAt = 20, 16
	links, buffer := map[*host]chan packet{}, make([]byte, 1<<16)
	for {
		length, err := from.device.Read(buffer)
		if err != nil {
			return
		}
		if isIPv4 := length >= headerBytes && buffer[0]>>4 == 4; !isIPv4 {
			continue
		}
		to := n.hosts[*(*[4]byte)(buffer[destinationAt:])]
		if to == nil || from.site != to.site && (n.cutOff[from.site].Load() || n.cutOff[to.site].Load()) {
			continue
		}
		if links[to] == nil {
			links[to] = make(chan packet, 1<<12)
			go n.deliver(links[to], to)
		}
		select {
		case links[to] <- packet{append([]byte(nil), buffer[:length]...), time.Now().Add(roundTrip(from.site, to.site) / 2)}:
		default: // A full queue drops packets, as a router's does.
		}
	}
}

func (n *network) deliver(link <-chan packet, to *host) {
	for {
		select {
		case <-n.closed:
			return
		case next := <-link:
			// Go's own timers would add up to a millisecond.
			for wait := time.Until(next.due); wait > 0; wait = time.Until(next.due) {
				rest := syscall.NsecToTimespec(int64(wait))
				syscall.Nanosleep(&rest, nil)
			}
			to.device.Write(next.bytes)
		}
	}
}

// Closes the devices. The threads stay until this process ends, because a client may still dial.
func (n *network) close() {
	close(n.closed)
	for _, h := range n.hosts {
		h.device.Close()
	}
}

// Runs a function for each item at once, and returns the first error.
func forAll[T any](items []T, work func(T) error) error {
	var all sync.WaitGroup
	errors := make(chan error, len(items)+1)
	for _, item := range items {
		all.Add(1)
		go func(item T) {
			defer all.Done()
			if err := work(item); err != nil {
				errors <- err
			}
		}(item)
	}
	all.Wait()
	errors <- nil
	return <-errors
}
