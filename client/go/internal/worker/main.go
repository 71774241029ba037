// Worker lets the conformance suite drive the Go client. It reads commands from stdin and writes events to stdout; see
// client/conformance.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"lockstep"
)

// A task runs the commands of one ID in order.
type task struct {
	client   *lockstep.Client
	id       string
	commands chan []string
	ctx      context.Context
	cancel   context.CancelFunc
	lock     *lockstep.Lock
	lease    *lockstep.Lease
}

func main() {
	var config lockstep.Config
	if ttl := os.Getenv("LOCKSTEP_TTL_MS"); ttl != "" {
		config.TTL = millis(ttl)
	}
	client, err := lockstep.New(config)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Println("ready")

	tasks := map[string]*task{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		t := tasks[words[1]]
		if t == nil || words[0] == "acquire" || words[0] == "campaign" {
			t = &task{client: client, id: words[1], commands: make(chan []string, 1024)}
			t.ctx, t.cancel = context.WithCancel(context.Background())
			tasks[t.id] = t
			go func() {
				for command := range t.commands {
					t.run(command[0], command[2:])
				}
			}()
		}
		if words[0] == "cancel" {
			t.cancel()
		}
		t.commands <- words
	}
}

func (t *task) run(command string, arguments []string) {
	switch command {
	case "acquire":
		t.acquire(arguments[0], arguments[1], arguments[2])
	case "campaign":
		t.acquire(arguments[0], "exclusive", "forever", lockstep.Value(arguments[1]))
	case "cancel":
		if t.lock != nil {
			t.lock.Release(context.Background())
		}
		t.emit("cancelled")
	case "fence":
		if fence, err := t.lock.Fence(); err == nil {
			t.emit("fence", fence)
		} else {
			t.emit("fence", "none")
		}
	case "renew":
		t.report("renewed", t.lease.Renew(t.ctx, millis(arguments[0])))
	case "release":
		t.report("released", t.lock.Release(t.ctx))
	case "observe":
		t.observe(arguments[0])
	default:
		log.Fatalf("unknown command %q", command)
	}
}

func (t *task) acquire(name, mode, wait string, options ...lockstep.Option) {
	if wait == "try" {
		options = append(options, lockstep.Try())
	} else if wait != "forever" {
		options = append(options, lockstep.Wait(millis(wait)))
	}
	kind, argument, _ := strings.Cut(mode, ":")
	if kind == "shared" {
		options = append(options, lockstep.Shared())
	} else if kind == "semaphore" {
		options = append(options, lockstep.Semaphore(number(argument)))
	}

	var err error
	if kind != "lease" {
		t.lock, err = t.client.Acquire(t.ctx, name, options...)
	} else if t.lease, err = t.client.AcquireLease(t.ctx, name, millis(argument), options...); err == nil {
		t.lock = t.lease.Lock
	}
	var fence uint64
	if err == nil {
		fence, err = t.lock.Fence()
	}
	switch {
	case t.ctx.Err() != nil: // The cancel command reports it.
	case errors.Is(err, lockstep.ErrBusy):
		t.emit("busy", err)
	case err != nil:
		t.emit("error", err)
	default:
		t.emit("acquired", fence)
		go t.notify(t.lock)
	}
}

func (t *task) notify(lock *lockstep.Lock) {
	select {
	case <-lock.RevokeRequested():
		t.emit("revoke-requested")
	case <-lock.Context().Done():
	}
	<-lock.Context().Done()
	if cause := context.Cause(lock.Context()); errors.Is(cause, lockstep.ErrLost) && !errors.Is(cause, lockstep.ErrClosed) {
		t.emit("lost", cause)
	}
}

func (t *task) observe(name string) {
	for leader, err := range t.client.Observe(t.ctx, name) {
		switch {
		case errors.Is(err, lockstep.ErrClosed) || t.ctx.Err() != nil:
		case err != nil:
			t.emit("error", err)
		case leader == nil:
			t.emit("leader", "-")
		default:
			t.emit("leader", leader.Value)
		}
	}
}

func (t *task) report(event string, err error) {
	if err != nil {
		t.emit("error", err)
	} else {
		t.emit(event)
	}
}

// emit writes a line with one system call, so that concurrent events do not interleave.
func (t *task) emit(event string, words ...any) {
	fmt.Println(append([]any{event, t.id}, words...)...)
}

func number(text string) int {
	value, err := strconv.Atoi(text)
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func millis(text string) time.Duration {
	return time.Duration(number(text)) * time.Millisecond
}
