// Checks the history of one lock with Porcupine: `checker HISTORY.json`.
// It prints a report. Unless the verdict is Ok, it also writes HISTORY.html and fails.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

var model = porcupine.Model{
	Init:                      func() any { return lock{} },
	Step:                      func(state, op, _ any) (bool, any) { return state.(lock).step(op.(operation)) },
	Equal:                     func(a, b any) bool { return a.(lock).equal(b.(lock)) },
	DescribeState:             func(state any) string { return fmt.Sprintf("%+v", state) },
	DescribeOperation:         func(op, _ any) string { return op.(operation).Kind + ": " + op.(operation).Result },
	DescribeOperationMetadata: func(op any) string { return fmt.Sprintf("%+v", op) },
}

type report struct {
	Verdict     porcupine.CheckResult // Ok, Illegal, or Unknown after a timeout.
	Unexplained any                   // The file's first operation outside the longest legal order.
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: checker HISTORY.json")
	}
	file, err := os.Open(os.Args[1])
	exitOn(err)
	decoder := json.NewDecoder(file)
	decoder.DisallowUnknownFields()
	var operations []operation
	exitOn(decoder.Decode(&operations))
	var history []porcupine.Operation
	for _, op := range operations {
		history = append(history, porcupine.Operation{ClientId: op.Client, Input: op, Metadata: op, Call: op.Start, Return: op.End})
	}

	verdict, info := porcupine.CheckOperationsVerbose(model, history, time.Minute)
	if verdict == porcupine.Ok {
		exitOn(json.NewEncoder(os.Stdout).Encode(report{Verdict: verdict}))
		return
	}
	exitOn(porcupine.VisualizePath(model, info, strings.TrimSuffix(os.Args[1], ".json")+".html"))
	exitOn(json.NewEncoder(os.Stdout).Encode(report{verdict, firstUnexplained(operations, info)}))
	os.Exit(1)
}

func firstUnexplained(operations []operation, info porcupine.LinearizationInfo) any {
	var longest []int
	for _, order := range info.PartialLinearizations()[0] {
		if len(order) > len(longest) {
			longest = order
		}
	}
	for index, op := range operations {
		if !slices.Contains(longest, index) {
			return op
		}
	}
	return nil
}

func exitOn(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
