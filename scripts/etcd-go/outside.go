// Package outside starts a program that takes etcd's flags. scripts/etcd-clients.sh builds the files of this folder.
package outside

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
)

// Cluster is some members on this host.
type Cluster struct {
	Addresses []string // where clients connect
	Peers     []string // where members connect
	Processes []*os.Process
	commands  [][]string
	folder    string
}

// Must ends the program after an error.
func Must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// Addresses that nobody uses.
func free(count int) (addresses []string) {
	for len(addresses) < count {
		listener := Must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses
}

// Start returns once all members are ready. They end with this process, however that ends.
// The scheme is that of the clients. Peers use TLS if the flags have --peer-client-cert-auth.
func Start(program string, members int, scheme string, flags ...string) *Cluster {
	addresses := free(2 * members)
	cluster := &Cluster{Addresses: addresses[:members], Peers: addresses[members:], folder: Must(os.MkdirTemp("", "outside"))}
	peerScheme := "http"
	if slices.Contains(flags, "--peer-client-cert-auth") {
		peerScheme = "https"
	}
	var all []string
	for number, peer := range cluster.Peers {
		all = append(all, fmt.Sprintf("m%d=%s://%s", number, peerScheme, peer))
	}
	said := make(chan string)
	for number, member := range all {
		name, peer, _ := strings.Cut(member, "=")
		url := scheme + "://" + addresses[number]
		server := exec.Command(program, append(flags, "--name", name, "--data-dir", cluster.folder+"/"+name,
			"--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer,
			"--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(all, ","))...)
		cluster.commands = append(cluster.commands, server.Args)
		cluster.Processes = append(cluster.Processes, launch(server, said))
	}
	cluster.awaitReady(said)
	return cluster
}

// StartFloor starts one process that takes only addresses as arguments, and serves at all of them.
func StartFloor(program string, addresses int) *Cluster {
	cluster := &Cluster{Addresses: free(addresses)}
	said := make(chan string)
	cluster.Processes = append(cluster.Processes, launch(exec.Command(program, cluster.Addresses...), said))
	cluster.awaitReady(said)
	return cluster
}

// Starts a server, and sends what it has printed once it is ready or has ended.
func launch(server *exec.Cmd, said chan<- string) *os.Process {
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output := Must(server.StdoutPipe())
	server.Stderr = server.Stdout
	Must(0, server.Start())
	go func() {
		text := ""
		for lines := bufio.NewScanner(output); !strings.Contains(text, ready) && lines.Scan(); {
			text += lines.Text() + "\n"
		}
		said <- text
		io.Copy(io.Discard, output)
	}()
	return server.Process
}

// Directory is a member's data directory.
func (cluster *Cluster) Directory(member int) string {
	return fmt.Sprintf("%s/m%d", cluster.folder, member)
}

// Kill ends a member at once.
func (cluster *Cluster) Kill(member int) {
	cluster.Processes[member].Kill()
	cluster.Processes[member].Wait()
}

// Restart starts a killed member with further flags, and doesn't wait for it.
func (cluster *Cluster) Restart(member int, flags ...string) {
	command := cluster.commands[member]
	cluster.Processes[member] = launch(exec.Command(command[0], append(slices.Clone(command[1:]), flags...)...), make(chan string, 1))
}

func (cluster *Cluster) awaitReady(said <-chan string) {
	for range cluster.Processes {
		if text := <-said; !strings.Contains(text, ready) {
			panic(text)
		}
	}
}

const ready = "ready to serve client requests"

// Stop ends the members, and removes their files.
func (cluster *Cluster) Stop() {
	for _, process := range cluster.Processes {
		process.Signal(syscall.SIGTERM)
	}
	for _, process := range cluster.Processes {
		process.Wait()
	}
	os.RemoveAll(cluster.folder)
}
