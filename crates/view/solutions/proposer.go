// A proposer: go build proposer.go && synod-view judge proposer -- ./proposer
// `synod-view judge --help` explains the lines and the rules.
package main

import "encoding/json"
import "fmt"
import "os"

// What you send, with fmt.Printf.
const save = `{"type":"save","state":"%d"}` + "\n"
const prepare = `{"type":"prepare","ballot":%d}` + "\n"
const accept = `{"type":"accept","ballot":%d,"value":"%s"}` + "\n"
const chosen = `{"type":"chosen","value":"%s"}` + "\n"

var acceptors, mine, phase, highest int
var heard map[int]bool
var value string
var in struct {
	Type, State, Value                 string
	ID, Acceptors, From, Ballot, Voted int
}

func main() {
	for input := json.NewDecoder(os.Stdin); input.Decode(&in) == nil; {
		switch in.Type {
		case "start":
			acceptors, mine, phase, heard, highest, value = in.Acceptors, in.ID-2, 0, map[int]bool{}, 0, ""
			fmt.Sscan(in.State, &mine) // Your last proposal number. The next is 2 higher.
		case "propose": // with in.Value
			// Gap: save a new proposal number of your own, and send prepare (Phase 1a).
			mine, phase, heard, highest, value = mine+2, 1, map[int]bool{}, 0, in.Value
			fmt.Printf(save, mine)
			fmt.Printf(prepare, mine)
		case "promise": // with From, Ballot, Voted and Value
			// Gap: with a majority of promises, send accept (Phase 2a). For which value?
			if phase == 1 && in.Ballot == mine {
				if in.Voted > highest {
					highest, value = in.Voted, in.Value
				}
				if heard[in.From] = true; len(heard) > acceptors/2 {
					phase, heard = 2, map[int]bool{}
					fmt.Printf(accept, mine, value)
				}
			}
		case "accepted": // with From and Ballot
			// Gap: once a majority has accepted, say chosen.
			if phase == 2 && in.Ballot == mine {
				if heard[in.From] = true; len(heard) > acceptors/2 {
					fmt.Printf(chosen, value)
				}
			}
		}
		fmt.Println(`{"type":"done"}`)
	}
}
