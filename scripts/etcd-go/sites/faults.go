package sites

import (
	"fmt"
	"syscall"
	"time"
)

// A fault strikes a cluster whose leader is at the first site, and returns when it is over.
type fault struct {
	name, title string
	hasDisks    bool
	cutsSite    bool
	strike      func(c *cluster, leader *process, length time.Duration) error
}

var faults = []fault{
	{name: "none", title: "no fault", strike: func(_ *cluster, _ *process, length time.Duration) error {
		time.Sleep(length / 2)
		return nil
	}},
	{name: "kill", title: "leader killed", strike: endWith(syscall.SIGKILL)},
	{name: "stop", title: "leader stopped", strike: endWith(syscall.SIGTERM)},
	{name: "starve", title: "leader starved of CPU", strike: starve},
	{name: "slow-disk", title: "disk with 100 ms a sync", hasDisks: true, strike: slowDisk},
	{name: "hung-disk", title: "disk that hangs", hasDisks: true, strike: hungDisk},
	{name: "cut", title: "leader's site cut off", cutsSite: true, strike: cut},
	{name: "restart", title: "rolling restart", strike: restart},
}

func endWith(signal syscall.Signal) func(*cluster, *process, time.Duration) error {
	return func(_ *cluster, leader *process, length time.Duration) error {
		if err := leader.stop(signal); err != nil {
			return err
		}
		time.Sleep(length)
		return leader.start()
	}
}

// Lets the leader run for 10 ms in every 200.
func starve(_ *cluster, leader *process, length time.Duration) error {
	for end := time.Now().Add(length); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if err := leader.running.Process.Signal(syscall.SIGSTOP); err != nil {
			return err
		}
		time.Sleep(190 * time.Millisecond)
		leader.running.Process.Signal(syscall.SIGCONT)
	}
	return nil
}

func slowDisk(_ *cluster, leader *process, length time.Duration) error {
	leader.host.disk.delay.Store(int64(100 * time.Millisecond))
	defer leader.host.disk.delay.Store(0)
	return leader.host.disk.suffer(length)
}

func hungDisk(_ *cluster, leader *process, length time.Duration) error {
	leader.host.disk.isHung.Store(true)
	defer leader.host.disk.isHung.Store(false)
	return leader.host.disk.suffer(length)
}

// Waits, and fails if the fault has met no sync: the store would then seem immune.
func (d *disk) suffer(length time.Duration) error {
	if time.Sleep(length); d.delayed.Load() == 0 {
		return fmt.Errorf("the leader's host made no sync that could be delayed")
	}
	return nil
}

func cut(c *cluster, leader *process, length time.Duration) error {
	c.cutOff[leader.host.site].Store(true)
	time.Sleep(length)
	c.cutOff[leader.host.site].Store(false)
	return nil
}

// Restarts the hosts in turn, each once the one before is ready. A host's processes stop one after
// the other, from the gateway down to the acceptor.
func restart(c *cluster, _ *process, _ time.Duration) error {
	for _, h := range c.servers {
		var own []*process
		for _, p := range c.processes {
			if p.host == h {
				own = append([]*process{p}, own...)
			}
		}
		for _, p := range own {
			if err := p.stop(syscall.SIGTERM); err != nil {
				return err
			}
		}
		if err := forAll(own, (*process).start); err != nil {
			return err
		}
		if err := forAll(own, c.awaitReady); err != nil {
			return err
		}
		// etcd's client waits about a second before it dials an address again.
		time.Sleep(1500 * time.Millisecond)
	}
	return nil
}
