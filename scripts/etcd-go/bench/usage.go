// Reads the CPU time, disk writes and memory of processes from Linux.

package bench

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"
)

// How often memory and free space are looked at.
const sampleInterval = 250 * time.Millisecond

// Descendants lists the children of a process, their children, and so on. Parents come first.
func Descendants(pid int) (all []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, list := range lists {
		for _, word := range strings.Fields(read(list)) {
			child, _ := strconv.Atoi(word)
			all = append(append(all, child), Descendants(child)...)
		}
	}
	return all
}

// Servers is the members of one cluster, by process id. Their descendants belong to them.
type Servers []int

// Processes lists the members and their descendants.
func (s Servers) Processes() (all []int) {
	for _, pid := range s {
		all = append(append(all, pid), Descendants(pid)...)
	}
	return all
}

// String names the processes, for a profiler.
func (s Servers) String() string {
	var names []string
	for _, pid := range s.Processes() {
		program, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid))
		names = append(names, fmt.Sprint(filepath.Base(program), " ", pid))
	}
	return strings.Join(names, ", ")
}

// A process that has ended has empty files.
func read(path string) string {
	text, _ := os.ReadFile(path)
	return string(text)
}

// The number on the line "name: number" of a file in /proc.
func field(text, name string) (value float64) {
	_, rest, _ := strings.Cut(text, "\n"+name+":")
	fmt.Sscan(rest, &value)
	return value
}

// Reads the clock that clock_getcpuclockid(3) names. It includes the threads that have ended.
func cpuTime(pid int) time.Duration {
	var now syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(^pid<<3|2), uintptr(unsafe.Pointer(&now)), 0)
	return time.Duration(now.Nano())
}

func writtenBytes(pid int) float64 {
	return field(read(fmt.Sprintf("/proc/%d/io", pid)), "write_bytes")
}

// Usage is what was used over some time. This process is the client.
type Usage struct {
	Elapsed, ServerCPU, ClientCPU time.Duration
	WrittenBytes                  float64 // by the servers
}

// Measure reports what is used while the work runs.
func (s Servers) Measure(work func()) (used Usage) {
	cpuBefore, writtenBefore := map[int]time.Duration{}, map[int]float64{}
	for _, pid := range s.Processes() {
		cpuBefore[pid], writtenBefore[pid] = cpuTime(pid), writtenBytes(pid)
	}
	began, clientBefore := time.Now(), cpuTime(os.Getpid())
	work()
	used.Elapsed, used.ClientCPU = time.Since(began), cpuTime(os.Getpid())-clientBefore
	for _, pid := range s.Processes() {
		used.ServerCPU += cpuTime(pid) - cpuBefore[pid]
		used.WrittenBytes += writtenBytes(pid) - writtenBefore[pid]
	}
	return used
}

// Memory is the RSS of some processes. Its anonymous part leaves out mapped files, such as etcd's
// database, which the system can reclaim.
type Memory struct{ Bytes, AnonymousBytes float64 }

func (m Memory) String() string {
	return fmt.Sprintf("%s (%s anonymous)", Size(m.Bytes), Size(m.AnonymousBytes))
}

// PeakMemory samples the sum over all processes while the work runs, and returns the highest.
func (s Servers) PeakMemory(work func()) (peak Memory) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		work()
	}()
	for isDone := false; !isDone; {
		select {
		case <-done:
			isDone = true
		case <-time.After(sampleInterval):
		}
		var now Memory
		for _, pid := range s.Processes() {
			status := read(fmt.Sprintf("/proc/%d/status", pid))
			now.Bytes += 1024 * field(status, "VmRSS")
			now.AnonymousBytes += 1024 * field(status, "RssAnon")
		}
		peak = Memory{math.Max(peak.Bytes, now.Bytes), math.Max(peak.AnonymousBytes, now.AnonymousBytes)}
	}
	return peak
}

// FreeDisk is the number of bytes that can still be written in a directory.
func FreeDisk(directory string) float64 {
	var disk syscall.Statfs_t
	syscall.Statfs(directory, &disk)
	return float64(disk.Bavail) * float64(disk.Bsize)
}

// AwaitShortage returns when half of the disk space that is free now is used up, or when the host
// is about to run out of memory.
func AwaitShortage(directory string) error {
	for free := FreeDisk(directory); FreeDisk(directory) >= free/2; time.Sleep(sampleInterval) {
		if memory := "\n" + read("/proc/meminfo"); field(memory, "MemAvailable") < field(memory, "MemTotal")/20 {
			return errors.New("stopped, since less than 5 % of the memory is left; choose smaller sizes, or fewer -members")
		}
	}
	return errors.New("stopped, since half of the free disk is used up; choose smaller sizes, or shorter times")
}
