// The servers of a move, and the load balancer in front of them.

package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

func must(err error) {
	if err != nil {
		fail("%v", err)
	}
}

// The servers end with this program.
func fail(format string, values ...any) {
	fmt.Fprintf(os.Stderr, "moving: "+format+"\n", values...)
	os.Exit(1)
}

func freeAddress() string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	defer listener.Close()
	return listener.Addr().String()
}

// An etcd, and a cluster of Synod's that runs but isn't formed.
type servers struct {
	folder, bin   string
	etcd, gateway string
	running       []*exec.Cmd
}

func startServers(bin, etcd string) *servers {
	folder, err := os.MkdirTemp("", "moving")
	must(err)
	s := &servers{folder: folder, bin: bin, etcd: freeAddress(), gateway: freeAddress()}
	file := "name = \"moving\"\n"
	for _, role := range []string{"acceptor", "proposer", "learner"} {
		file += fmt.Sprintf("[[%ss]]\nid = 1\naddress = %q\n", role, freeAddress())
	}
	must(os.WriteFile(filepath.Join(folder, "cluster.toml"), []byte(file), 0o600))
	s.start(s.command(etcd, "--data-dir=etcd", "--listen-client-urls=http://"+s.etcd,
		"--advertise-client-urls=http://"+s.etcd, "--listen-peer-urls=http://"+freeAddress()))
	s.start(s.synod("synod-acceptor", "--id=1", "--data-dir=a1"))
	s.start(s.synod("synod-proposer", "--id=1"))
	s.start(s.synod("synod-learner", "--id=1", "--data-dir=l1"))
	s.start(s.synod("synod-gateway", "--listen="+s.gateway))
	return s
}

func (s *servers) command(program string, arguments ...string) *exec.Cmd {
	log, err := os.OpenFile(filepath.Join(s.folder, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	must(err)
	command := exec.Command(program, arguments...)
	command.Dir, command.Stdout, command.Stderr = s.folder, log, log
	command.Env = append(os.Environ(), "SYNOD_CLUSTER=cluster.toml")
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (s *servers) synod(program string, arguments ...string) *exec.Cmd {
	return s.command(filepath.Join(s.bin, program), arguments...)
}

func (s *servers) start(command *exec.Cmd) {
	must(command.Start())
	s.running = append(s.running, command)
}

func (s *servers) run(command *exec.Cmd) {
	if err := command.Run(); err != nil {
		fail("%v: %v; %s has the log", command, err, s.folder)
	}
}

// Starts an import, and waits until it is level. The result stops it, and returns its last line.
func (s *servers) importUntilLevel() func() string {
	command := s.synod("synod-gateway", "import", s.etcd)
	command.Stdout = nil
	output, err := command.StdoutPipe()
	must(err)
	s.start(command)
	lines := bufio.NewScanner(output)
	for lines.Scan() && !strings.HasPrefix(lines.Text(), "level: ") {
	}
	return func() (last string) {
		must(command.Process.Signal(syscall.SIGINT))
		for lines.Scan() {
			last = lines.Text()
		}
		return last
	}
}

func (s *servers) stop() {
	for _, command := range s.running {
		_ = command.Process.Kill()
		_ = command.Wait()
	}
	must(os.RemoveAll(s.folder))
}

// Forwards connections to one server, or to none.
type balancer struct {
	address string
	lock    sync.Mutex
	target  string
	open    []net.Conn
}

func newBalancer(target string) *balancer {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	b := &balancer{address: listener.Addr().String(), target: target}
	go func() {
		for {
			client, err := listener.Accept()
			must(err)
			b.forward(client)
		}
	}()
	return b
}

func (b *balancer) forward(client net.Conn) {
	b.lock.Lock()
	defer b.lock.Unlock()
	server, err := net.Dial("tcp", b.target)
	if err != nil {
		client.Close()
		return
	}
	b.open = append(b.open, client, server)
	for _, way := range [][2]net.Conn{{client, server}, {server, client}} {
		go func(from, to net.Conn) {
			_, _ = io.Copy(to, from)
			to.Close()
		}(way[0], way[1])
	}
}

// Closes all connections. Later ones go to this target, or nowhere if it is empty.
func (b *balancer) switchTo(target string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for _, connection := range b.open {
		connection.Close()
	}
	b.target, b.open = target, nil
}
