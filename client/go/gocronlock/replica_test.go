// Tests with three replica processes, whose ticks are a second apart. They use the default settings.

package gocronlock_test

import (
	"context"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"testing"
	"time"

	"github.com/go-co-op/gocron/v2"

	"lockstep"
	"lockstep/gocronlock"
)

const (
	replicaVariable = "GOCRONLOCK_TEST_REPLICA"
	period          = 5 * time.Second
	shortRun        = 10 * time.Millisecond
	defaultTTL      = 10 * time.Second
	// takeoverMax allows for the TTL, the elector's MaxSkew, and the wait for the next tick.
	takeoverMax = defaultTTL + 2*period + time.Second
)

// A replica has the settings of one process.
type replica struct {
	Index     int
	Proxy     string
	Name      string
	IsElector bool
	FirstTick time.Time
	Period    time.Duration
	RunTime   time.Duration
}

// A run is what a replica prints when its work starts.
type run struct {
	Replica int
	Tick    int
	Fence   uint64
	At      time.Time
}

// runReplica returns on SIGTERM, or when the test's process ends.
func runReplica(settings string) {
	var r replica
	if err := json.Unmarshal([]byte(settings), &r); err != nil {
		panic(err)
	}
	ctx, stop := signal.NotifyContext(background, syscall.SIGTERM)
	go func() {
		defer stop()
		io.Copy(io.Discard, os.Stdin)
	}()
	client := must(lockstep.New(lockstep.Config{Proxies: []string{r.Proxy}, IgnoreEnvironment: true}))
	defer client.Close()

	var adder jobAdder
	var options []gocron.SchedulerOption
	if r.IsElector {
		elector := must(gocronlock.NewElector(client, gocronlock.ElectorConfig{Name: r.Name}))
		defer elector.Close()
		adder = elector
		options = append(options, gocron.WithDistributedElector(elector))
	} else {
		adder = must(gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: r.Name, Period: r.Period}))
	}
	scheduler := must(gocron.NewScheduler(options...))
	defer scheduler.Shutdown()
	start := gocron.WithStartAt(gocron.WithStartDateTime(r.FirstTick))
	must(adder.NewJob(scheduler, "job", gocron.DurationJob(r.Period), r.work, start))
	scheduler.Start()
	<-ctx.Done()
}

func (r replica) work(_ context.Context, lock *lockstep.Lock) error {
	tick := int(time.Since(r.FirstTick).Round(r.Period) / r.Period)
	err := json.NewEncoder(os.Stdout).Encode(run{Replica: r.Index, Tick: tick, Fence: must(lock.Fence()), At: time.Now()})
	time.Sleep(r.RunTime)
	must(lock.Fence())
	return err
}

type replicaSet struct {
	processes []*exec.Cmd
	runs      chan run
}

func startReplicas(t *testing.T, r replica) replicaSet {
	set := replicaSet{runs: make(chan run, 100)}
	r.Proxy = server.Proxy
	r.FirstTick = time.Now().Add(5 * time.Second)
	for index := range 3 {
		r.Index = index
		r.FirstTick = r.FirstTick.Add(time.Second)
		process := exec.Command(must(os.Executable()))
		process.Env = append(os.Environ(), "GORACE=halt_on_error=1", replicaVariable+"="+string(must(json.Marshal(r))))
		process.Stderr = os.Stderr
		must(process.StdinPipe())
		output := json.NewDecoder(must(process.StdoutPipe()))
		expect(t, process.Start(), nil)
		t.Cleanup(func() {
			process.Process.Kill()
			if err := process.Wait(); process.ProcessState.ExitCode() > 0 {
				t.Errorf("replica %d failed: %v", index, err)
			}
		})
		go func() {
			var started run
			for output.Decode(&started) == nil {
				set.runs <- started
			}
		}()
		set.processes = append(set.processes, process)
		if r.IsElector {
			// Each successor then ticks later than its predecessor, which could repeat a run.
			server.WaitFor(t, r.Name, 1, index)
		}
	}
	return set
}

// next returns the run after previous, which must be from 1 to ticksMax ticks later.
func (s replicaSet) next(t *testing.T, previous run, ticksMax int) run {
	t.Helper()
	next := receive(t, s.runs)
	t.Logf("replica %d ran tick %d, %v after the previous run", next.Replica, next.Tick, next.At.Sub(previous.At))
	if next.Tick <= previous.Tick || next.Tick > previous.Tick+ticksMax {
		t.Fatalf("tick %d ran after tick %d", next.Tick, previous.Tick)
	}
	if next.Fence < previous.Fence || next.Fence == previous.Fence && next.Replica != previous.Replica {
		t.Fatalf("fence %d after %d", next.Fence, previous.Fence)
	}
	return next
}

// kill ends the replica of a run, and returns the next run.
func (s replicaSet) kill(t *testing.T, holder run) run {
	t.Helper()
	expect(t, s.processes[holder.Replica].Process.Kill(), nil)
	return s.next(t, holder, int(takeoverMax/period))
}

func withLockerAndElector(t *testing.T, runTime time.Duration, test func(*testing.T, replicaSet)) {
	t.Parallel()
	for _, kind := range []string{"locker", "elector"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			test(t, startReplicas(t, replica{Name: "/ls/test/" + t.Name(), IsElector: kind == "elector", Period: period, RunTime: runTime}))
		})
	}
}

func TestShortJobRunsOncePerPeriodThroughAShutdownAndAKill(t *testing.T) {
	withLockerAndElector(t, shortRun, func(t *testing.T, replicas replicaSet) {
		latest := receive(t, replicas.runs)
		for range 3 {
			latest = replicas.next(t, latest, 1)
		}
		expect(t, replicas.processes[latest.Replica].Process.Signal(syscall.SIGTERM), nil)
		latest = replicas.next(t, latest, 1)
		latest = replicas.kill(t, latest)
		replicas.next(t, latest, 1)
	})
}

func TestJobThatOutlastsItsPeriodAndTheTTLNeverOverlaps(t *testing.T) {
	const runTime = 13 * time.Second
	withLockerAndElector(t, runTime, func(t *testing.T, replicas replicaSet) {
		nextAfterTheEnd := func(previous run) run {
			next := replicas.next(t, previous, 4)
			if gap := next.At.Sub(previous.At); gap < runTime {
				t.Fatalf("a run started %v after the previous one", gap)
			}
			return next
		}
		holder := nextAfterTheEnd(receive(t, replicas.runs))
		nextAfterTheEnd(replicas.kill(t, holder))
	})
}
