// An acceptor: go build acceptor.go && synod-view judge acceptor -- ./acceptor
// `synod-view judge --help` explains the lines and the rules.
package main

import "encoding/json"
import "fmt"
import "os"

// What you send, with fmt.Printf.
const save = `{"type":"save","state":"%d %d %s"}` + "\n"
const promise = `{"type":"promise","ballot":%d,"voted":%d,"value":"%s"}` + "\n"
const accepted = `{"type":"accepted","ballot":%d}` + "\n"
const refuse = `{"type":"refuse","ballot":%d,"promised":%d}` + "\n"

var promised, voted int
var value string
var in struct {
	Type, State, Value                 string
	ID, Acceptors, From, Ballot, Voted int
}

func main() {
	for input := json.NewDecoder(os.Stdin); input.Decode(&in) == nil; {
		switch in.Type {
		case "start":
			promised, voted, value = 0, 0, ""
			fmt.Sscan(in.State, &promised, &voted, &value)
		case "prepare": // with in.Ballot
			// Gap: promise and report what you have accepted, or refuse (Phase 1b).
			if in.Ballot < promised {
				fmt.Printf(refuse, in.Ballot, promised)
				break
			}
			promised = in.Ballot
			fmt.Printf(save, promised, voted, value)
			fmt.Printf(promise, in.Ballot, voted, value)
		case "accept": // with in.Ballot and in.Value
			// Gap: accept the proposal and say accepted, or refuse (Phase 2b).
			if in.Ballot < promised {
				fmt.Printf(refuse, in.Ballot, promised)
				break
			}
			promised, voted, value = in.Ballot, in.Ballot, in.Value
			fmt.Printf(save, promised, voted, value)
			fmt.Printf(accepted, in.Ballot)
		}
		fmt.Println(`{"type":"done"}`)
	}
}
