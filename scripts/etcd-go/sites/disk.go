package sites

import (
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

// A disk delays the syncs of a host's processes: fsync, fdatasync, and positioned writes to files
// that were opened with O_DSYNC. A seccomp filter stops each such call, and the disk lets it go on
// (seccomp_unotify(2)). Unlike a preloaded library, that works for Go programs too.
type disk struct {
	delay   atomic.Int64 // added to each sync, in nanoseconds
	isHung  atomic.Bool
	delayed atomic.Int64 // the syncs that were delayed
}

// From linux/seccomp.h and linux/prctl.h.
const (
	noNewPrivileges   = 38
	setModeFilter     = 1
	flagNewListener   = 1 << 3
	returnAllow       = 0x7fff0000
	returnNotify      = 0x7fc00000
	ioctlReceive      = 0xc0502100
	ioctlSend         = 0xc0182101
	responseContinues = 1
)

// The numbers of the system calls that package syscall doesn't name.
var newerCalls = map[string]struct{ seccomp, pwritev2 uint32 }{"amd64": {317, 328}, "arm64": {277, 287}}

type notification struct {
	id         uint64
	pid, flags uint32
	call       uint32
	_          [12]byte
	arguments  [6]uint64
}

type response struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// Installs the filter on the calling thread, and so on the processes that it starts.
func newDisk() (*disk, error) {
	newer, isKnown := newerCalls[runtime.GOARCH]
	if !isKnown {
		return nil, fmt.Errorf("disks can't be emulated on %s", runtime.GOARCH)
	}
	calls := []uint32{syscall.SYS_FSYNC, syscall.SYS_FDATASYNC, syscall.SYS_PWRITE64, syscall.SYS_PWRITEV, newer.pwritev2}
	filter := []syscall.SockFilter{{Code: syscall.BPF_LD | syscall.BPF_W | syscall.BPF_ABS}}
	for index, call := range calls {
		filter = append(filter, syscall.SockFilter{Code: syscall.BPF_JMP | syscall.BPF_JEQ, K: call, Jt: uint8(len(calls) - index)})
	}
	filter = append(filter, syscall.SockFilter{Code: syscall.BPF_RET, K: returnAllow}, syscall.SockFilter{Code: syscall.BPF_RET, K: returnNotify})
	program := syscall.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	syscall.Syscall6(syscall.SYS_PRCTL, noNewPrivileges, 1, 0, 0, 0, 0)
	listener, _, errno := syscall.Syscall(uintptr(newer.seccomp), setModeFilter, flagNewListener, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return nil, fmt.Errorf("cannot install a seccomp filter, which needs Linux 5.5: %w", errno)
	}
	d := &disk{}
	go d.serve(int(listener))
	return d, nil
}

func (d *disk) serve(listener int) {
	for {
		var stopped notification
		switch err := ioctl(listener, ioctlReceive, unsafe.Pointer(&stopped)); err {
		case nil:
		case syscall.EINTR, syscall.ENOENT: // A signal came, to this thread or to the caller.
			continue
		default:
			panic(fmt.Errorf("cannot receive a system call: %w", err))
		}
		// That fails only if a signal has interrupted the caller, which then calls again.
		resume := func() {
			ioctl(listener, ioctlSend, unsafe.Pointer(&response{id: stopped.id, flags: responseContinues}))
		}
		if isHealthy := d.delay.Load() == 0 && !d.isHung.Load(); isHealthy || !stopped.isSync() {
			resume()
			continue
		}
		d.delayed.Add(1)
		go func() {
			time.Sleep(time.Duration(d.delay.Load()))
			for d.isHung.Load() {
				time.Sleep(10 * time.Millisecond)
			}
			resume()
		}()
	}
}

func (n *notification) isSync() bool {
	if n.call == syscall.SYS_FSYNC || n.call == syscall.SYS_FDATASYNC {
		return true
	}
	info, _ := os.ReadFile(fmt.Sprintf("/proc/%d/fdinfo/%d", n.pid, n.arguments[0]))
	_, rest, _ := strings.Cut(string(info), "flags:\t")
	octal, _, _ := strings.Cut(rest, "\n")
	flags, _ := strconv.ParseUint(octal, 8, 64)
	return flags&syscall.O_DSYNC != 0
}
