// Worker lets the conformance suite drive the Go client. It reads commands from stdin and writes events to stdout; see
// client/conformance.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"lockstep"
	"lockstep/internal/clock"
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
	// fence and release belong to the lock, or to a set of locks.
	fence   func() (uint64, error)
	release func(context.Context) error
	member  member
	// churned keeps the locks of closed clients reachable.
	churned []*lockstep.Lock
}

// totals has the listener's counts, and its times in nanoseconds.
var totals struct{ grants, failures, releases, losses, retries, waited, held atomic.Int64 }

var listener = lockstep.Listener{
	OnAcquire: func(_ string, waited time.Duration, err error) {
		totals.waited.Add(int64(waited))
		if err == nil {
			totals.grants.Add(1)
		} else {
			totals.failures.Add(1)
		}
	},
	OnRelease: func(_ string, held time.Duration) {
		totals.held.Add(int64(held))
		totals.releases.Add(1)
	},
	OnLoss:  func(string, error) { totals.losses.Add(1) },
	OnRetry: func(string, error) { totals.retries.Add(1) },
}

func newClient() (*lockstep.Client, error) {
	config := lockstep.Config{Listener: listener}
	if ttl := os.Getenv("LOCKSTEP_TTL_MS"); ttl != "" {
		config.TTL = millis(ttl)
	}
	return lockstep.New(config)
}

// startSpareThreads prepares for a shortage of threads. The Go runtime aborts if it cannot start one, but keeps idle ones.
func startSpareThreads() {
	count := runtime.GOMAXPROCS(0) + 16
	var locked sync.WaitGroup
	locked.Add(count)
	for range count {
		go func() {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			locked.Done()
			locked.Wait()
		}()
	}
	locked.Wait()
}

func main() {
	startSpareThreads()
	client, err := newClient()
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Println("ready")

	tasks := map[string]*task{}
	elections := map[string]string{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		switch words[0] {
		case "campaign", "lead":
			elections[words[1]] = words[2]
		case "leading":
			// This bypasses the task's queue, which a campaign blocks.
			fmt.Println("leading", words[1], yesOrNo(client.IsLeader(elections[words[1]])))
			continue
		case "close":
			go func() {
				_ = client.Close()
				fmt.Println("closed", words[1])
			}()
			continue
		}
		t := tasks[words[1]]
		if t == nil || slices.Contains([]string{"acquire", "acquire-all", "campaign", "run", "partitions", "lead"}, words[0]) {
			if t != nil {
				close(t.commands)
			}
			t = &task{client: client, id: words[1], commands: make(chan []string, 64)}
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
		t.acquire(arguments[0], arguments[1], arguments[2], limitOptions(arguments[3:])...)
	case "campaign":
		t.acquire(arguments[0], "exclusive", "forever", lockstep.Value(arguments[1]))
	case "discard":
		t.discard(arguments[0])
	case "chdir":
		t.report("changed", os.Chdir(arguments[0]))
	case "churn":
		t.report("churned", t.churn(arguments[0], number(arguments[1])))
	case "load":
		t.load(arguments[0], number(arguments[1]), millis(arguments[2]))
	case "cancel":
		if t.release != nil {
			t.release(context.Background())
		}
		t.emit("cancelled")
	case "fence":
		if fence, err := t.fence(); err == nil {
			t.emit("fence", fence)
		} else {
			t.emit("fence", "none")
		}
	case "renew":
		t.report("renewed", t.lease.Renew(t.ctx, millis(arguments[0])))
	case "release":
		t.report("released", t.release(t.ctx))
	case "observe":
		t.observe(arguments[0])
	case "run":
		t.report("released", t.client.Do(t.ctx, arguments[0], t.work, limitOptions(arguments[1:])...))
	case "acquire-all":
		t.acquireAll(arguments[0], arguments[1:])
	case "get":
		t.get(arguments[0])
	case "token":
		token, err := t.lock.Token()
		t.report("token", err, token, t.lock.Session())
	case "check":
		t.check(arguments[0], arguments[1], strings.Join(arguments[2:], ""))
	case "set-value":
		t.report("value-set", t.lock.SetValue(t.ctx, arguments[0]))
	case "watch":
		t.watch(t.client.Watch(t.ctx, arguments[0]))
	case "watch-prefix":
		t.watch(t.client.WatchPrefix(t.ctx, arguments[0]))
	case "partitions":
		t.partitions(arguments[0], number(arguments[1]), arguments[2], arguments[3], strings.Join(arguments[4:], ""))
	case "lead":
		t.lead(arguments[0], arguments[1])
	case "leave":
		t.cancel()
	case "partition-fence":
		t.emitFence(command, number(arguments[0]))
	case "fail", "exit":
		t.order(command, number(arguments[0]))
	case "unblock":
		t.member.unblock()
	case "owners":
		t.owners(arguments[0], arguments[1])
	case "partition-of":
		index, err := lockstep.PartitionOf(arguments[0], number(arguments[1]))
		t.report("partition", err, index)
	case "escape":
		t.emit("escaped", lockstep.EscapeSegment(strings.Join(arguments, " ")))
	case "metrics":
		t.emit("metrics", totals.grants.Load(), totals.failures.Load(), totals.releases.Load(), totals.losses.Load(),
			totals.retries.Load(), totals.waited.Load()/1e6, totals.held.Load()/1e6)
	case "step-clock":
		clock.Step(millis(arguments[0]))
		t.emit("stepped")
	default:
		log.Fatalf("unknown command %q", command)
	}
}

func (t *task) acquire(name, mode, wait string, options ...lockstep.Option) {
	options = append(options, waitOptions(wait)...)
	kind, argument, _ := strings.Cut(mode, ":")
	if kind == "shared" {
		options = append(options, lockstep.Shared())
	} else if kind == "semaphore" {
		options = append(options, lockstep.Semaphore(number(argument)))
	}

	var err error
	if !strings.HasSuffix(kind, "lease") {
		t.lock, err = t.client.Acquire(t.ctx, name, options...)
	} else if t.lease, err = t.acquireLease(name, kind, millis(argument), options); err == nil {
		t.lock = t.lease.Lock
	}
	var fence uint64
	if err == nil {
		t.fence = t.lock.Fence
		t.release = t.lock.Release
		fence, err = t.fence()
	}
	if t.reportAcquire(err, fence) {
		go t.notify(t.lock.Context(), t.lock.ReleaseRequested())
	}
}

func (t *task) discard(name string) {
	_, err := t.client.Acquire(t.ctx, name, lockstep.Try())
	runtime.GC()
	t.report("discarded", err)
}

func (t *task) churn(name string, count int) error {
	for range count {
		client, err := newClient()
		if err != nil {
			return err
		}
		lock, err := client.Acquire(t.ctx, name)
		t.churned = append(t.churned, lock)
		if err := errors.Join(err, client.Close()); err != nil {
			return err
		}
	}
	return nil
}

func (t *task) acquireLease(name, kind string, ttl time.Duration, options []lockstep.Option) (*lockstep.Lease, error) {
	lease, err := t.client.AcquireLease(t.ctx, name, ttl, options...)
	if err == nil && kind == "resumed-lease" {
		return t.client.ResumeLease(t.ctx, name, lease.Key())
	}
	return lease, err
}

func (t *task) acquireAll(wait string, names []string) {
	options := waitOptions(wait)
	if last := len(names) - 1; last >= 0 && strings.HasPrefix(names[last], "lock-delay:") {
		options = append(options, limitOptions(names[last:])...)
		names = names[:last]
	}
	set, err := t.client.AcquireAll(t.ctx, names, options...)
	if err == nil {
		t.fence = func() (uint64, error) { return set.FenceOf(names[0]) }
		t.release = set.Release
	}
	fences := make([]any, len(names))
	for i := 0; i < len(names) && err == nil; i++ {
		fences[i], err = set.FenceOf(names[i])
	}
	if t.reportAcquire(err, fences...) {
		go t.notify(set.Context(), nil)
	}
}

func limitOptions(limits []string) []lockstep.Option {
	known := map[string]func(time.Duration) lockstep.Option{
		"lock-delay": lockstep.LockDelay,
		"max-hold":   lockstep.MaxHold,
		"min-hold":   lockstep.MinHold,
	}
	var options []lockstep.Option
	for _, limit := range limits {
		kind, ms, _ := strings.Cut(limit, ":")
		options = append(options, known[kind](millis(ms)))
	}
	return options
}

func waitOptions(wait string) []lockstep.Option {
	switch wait {
	case "forever":
		return nil
	case "try":
		return []lockstep.Option{lockstep.Try()}
	default:
		return []lockstep.Option{lockstep.Wait(millis(wait))}
	}
}

// reportAcquire returns true if it has reported a grant.
func (t *task) reportAcquire(err error, fences ...any) bool {
	if t.ctx.Err() != nil {
		return false // The cancel command reports it.
	}
	if errors.Is(err, lockstep.ErrBusy) {
		t.emit("busy", err)
	} else {
		t.report("acquired", err, fences...)
	}
	return err == nil
}

// work holds a lock until a command other than `fence`, which is its release.
func (t *task) work(_ context.Context, lock *lockstep.Lock) error {
	fence, err := lock.Fence()
	if err != nil {
		return err
	}
	t.fence = lock.Fence
	t.emit("acquired", fence)
	for command := range t.commands {
		if command[0] != "fence" {
			break
		}
		t.run(command[0], command[2:])
	}
	return nil
}

func (t *task) notify(held context.Context, releaseRequested <-chan struct{}) {
	select {
	case <-releaseRequested:
		t.emit("revoke-requested")
	case <-held.Done():
	}
	<-held.Done()
	if cause := context.Cause(held); errors.Is(cause, lockstep.ErrLost) && !errors.Is(cause, lockstep.ErrClosed) {
		t.emit("lost", cause)
	}
}

func (t *task) get(name string) {
	info, err := t.client.Get(t.ctx, name)
	words := []any{info.HolderCount, info.WaiterCount}
	for _, holder := range info.Holders {
		words = append(words, describe(holder))
	}
	t.report("lock", err, words...)
}

func (t *task) check(name, token, session string) {
	info, err := t.client.Check(t.ctx, name, uint64(number(token)), session)
	state := "stale"
	if info.IsCurrent {
		state = "current"
	}
	t.report("checked", err, state, info.LatestToken)
}

func (t *task) watch(batches iter.Seq2[lockstep.Batch, error]) {
	for batch, err := range batches {
		if err != nil && !errors.Is(err, lockstep.ErrClosed) && t.ctx.Err() == nil {
			t.emit("error", err)
		}
		if batch.IsInitialState {
			t.emit("reset")
		}
		for _, change := range batch.Changes {
			if change.Held != nil {
				t.emit("held", change.Name, describe(*change.Held))
			} else {
				t.emit("ended", change.Name, change.Ended)
			}
		}
	}
}

func describe(holder lockstep.Holder) string {
	return fmt.Sprintf("%d:%d:%s", holder.Fence, holder.Slot, holder.Value)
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

func (t *task) report(event string, err error, words ...any) {
	if err != nil {
		t.emit("error", strings.ReplaceAll(err.Error(), "\n", "; "))
	} else {
		t.emit(event, words...)
	}
}

// emit writes a line with one system call, so that concurrent events do not interleave.
func (t *task) emit(event string, words ...any) {
	fmt.Println(append([]any{event, t.id}, words...)...)
}

func yesOrNo(answer bool) string {
	if answer {
		return "yes"
	}
	return "no"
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
