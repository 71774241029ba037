// Examples for the API reference. They run against the server that TestMain starts.

package lockstep_test

import (
	"context"
	"errors"
	"expvar"
	"fmt"
	"log"
	"maps"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"lockstep"
)

// write stands for a resource that rejects a fence below the highest that it has seen.
func write(_ context.Context, fence uint64) error {
	fmt.Println("wrote with a fence:", fence > 0)
	return nil
}

// runDueJobs stands for a leader's work. It then shuts this process down, as a deploy would.
func runDueJobs(ctx context.Context, _ uint64) error {
	fmt.Println("leading")
	if err := syscall.Kill(os.Getpid(), syscall.SIGTERM); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}

func Example() {
	ctx := context.Background()
	err := lockstep.Do(ctx, "/ls/shop/import", func(ctx context.Context, lock *lockstep.Lock) error {
		fence, err := lock.Fence() // Fails once the lock is lost.
		if err != nil {
			return err
		}
		return write(ctx, fence)
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: wrote with a fence: true
}

func ExampleNew() {
	client, err := lockstep.New(lockstep.Config{
		Proxies:  []string{"locks1.example.com:7410", "locks2.example.com:7410"},
		CAFile:   "certs/ca.crt",
		CertFile: "certs/shop.crt", // Or TokenFile: "shop.token".
		KeyFile:  "certs/shop.key",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
}

func ExampleTry() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{ClientID: "web-1"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	lock, err := client.Acquire(ctx, "/ls/shop/report")
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Release(ctx)

	_, err = client.Acquire(ctx, "/ls/shop/report", lockstep.Try())
	var busy *lockstep.BusyError
	if errors.As(err, &busy) {
		for _, holder := range busy.Holders {
			fmt.Println("held by", holder.ClientID)
		}
	}
	// Output: held by web-1
}

func ExampleSemaphore() {
	err := lockstep.Do(context.Background(), "/ls/shop/encoders", func(_ context.Context, lock *lockstep.Lock) error {
		fmt.Println("using encoder", lock.Slot())
		return nil
	}, lockstep.Semaphore(4), lockstep.Wait(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	// Output: using encoder 0
}

func ExampleClient_Lead() {
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	err = client.Lead(ctx, "/ls/shop/scheduler", "10.0.0.1:80", func(ctx context.Context, lock *lockstep.Lock) error {
		for {
			fence, err := lock.Fence()
			if err != nil {
				return err
			}
			if err := runDueJobs(ctx, fence); err != nil {
				return err
			}
			select {
			case <-ctx.Done():
				return nil
			case <-time.After(time.Second):
			}
		}
	})
	fmt.Println("stopped, with error", err)
	// Output:
	// leading
	// stopped, with error <nil>
}

func ExampleClient_Observe() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if _, err := client.Acquire(ctx, "/ls/shop/scheduler", lockstep.Value("10.0.0.1:80")); err != nil {
		log.Fatal(err)
	}

	for leader, err := range client.Observe(ctx, "/ls/shop/scheduler") {
		if err != nil {
			log.Fatal(err)
		}
		if leader != nil { // It is nil while there is no leader.
			fmt.Println("the leader is", leader.Value)
			break
		}
	}
	// Output: the leader is 10.0.0.1:80
}

// consumeBatch stands for a partition's work. The last partition shuts this process down, as a deploy would.
func consumeBatch(ctx context.Context, index int, _ uint64) error {
	if index == 255 {
		fmt.Println("consuming partition", index)
		if err := syscall.Kill(os.Getpid(), syscall.SIGTERM); err != nil {
			return err
		}
	}
	<-ctx.Done()
	return nil
}

func saveCheckpoint(ctx context.Context, index int, _ uint64) error {
	if index == 255 && ctx.Err() == nil {
		fmt.Println("saved partition", index)
	}
	return ctx.Err()
}

func ExampleClient_Partitions() {
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	worker := lockstep.WorkerConfig{ID: os.Getenv("POD_NAME"), Address: "10.0.0.5:80"}
	err = client.Partitions(ctx, "/ls/shop/orders", 256, worker, func(ctx context.Context, p *lockstep.Partition) error {
		for ctx.Err() == nil { // It ends on a handover, a shutdown or a loss.
			fence, err := p.Fence()
			if err != nil {
				return err
			}
			if err := consumeBatch(ctx, p.Index(), fence); err != nil && ctx.Err() == nil {
				return err
			}
		}
		fence, err := p.Fence() // Still valid, unless the partition was lost.
		if err != nil {
			return err
		}
		saving, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		return saveCheckpoint(saving, p.Index(), fence)
	})
	fmt.Println("stopped, with error", err)
	// Output:
	// consuming partition 255
	// saved partition 255
	// stopped, with error <nil>
}

func ExampleClient_ObservePartitions() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	worker := lockstep.WorkerConfig{ID: "orders-0", Address: "10.0.0.5:80"}
	go client.Partitions(ctx, "/ls/shop/orders", 4, worker, func(ctx context.Context, _ *lockstep.Partition) error {
		<-ctx.Done()
		return nil
	})

	for assignment, err := range client.ObservePartitions(ctx, "/ls/shop/orders") {
		if err != nil {
			log.Println("stopped observing:", err)
			break
		}
		if owner, isOwned := assignment.OwnerOf("customer-42"); isOwned {
			fmt.Println("send it to", owner.Value)
			break
		}
	}
	// Output: send it to 10.0.0.5:80
}

func ExamplePartitionOf() {
	fmt.Println(lockstep.PartitionOf("123456789", 1000))
	// Output: 262 <nil>
}

func ExampleClient_AcquireLease() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	lease, err := client.AcquireLease(ctx, "/ls/ci/deploy", 30*time.Minute, lockstep.Wait(10*time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	key := lease.Key() // A secret.

	// Later, in any process:
	lease, err = client.ResumeLease(ctx, "/ls/ci/deploy", key)
	if err != nil {
		log.Fatal(err)
	}
	defer lease.Release(ctx)

	if err := lease.Renew(ctx, time.Hour); err != nil {
		log.Fatal(err)
	}
	fmt.Println(lease.Remaining().Round(time.Minute))
	// Output: 1h0m0s
}

func ExampleEscapeSegment() {
	fmt.Println("/ls/shop/users/" + lockstep.EscapeSegment("a/b é"))
	fmt.Println("/ls/shop/users/" + lockstep.EscapeSegment(""))
	// Output:
	// /ls/shop/users/a%2Fb%20%C3%A9
	// /ls/shop/users/%
}

func ExampleClient_DoAll() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	names := []string{"/ls/bank/accounts/7", "/ls/bank/accounts/3"}
	err = client.DoAll(ctx, names, func(ctx context.Context, locks *lockstep.LockSet) error {
		fence, err := locks.FenceOf("/ls/bank/accounts/7") // Fails once any of them is lost.
		if err != nil {
			return err
		}
		return write(ctx, fence)
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: wrote with a fence: true
}

func ExampleClient_WatchPrefix() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	if _, err := client.Acquire(ctx, "/ls/shop/workers/1", lockstep.Value("10.0.0.1:80")); err != nil {
		log.Fatal(err)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	setBackends := func(addresses []string) {
		fmt.Println(addresses)
		stop()
	}

	addresses := map[string]string{}
	for batch, err := range client.WatchPrefix(ctx, "/ls/shop/workers") {
		if err != nil {
			log.Println("stopped watching:", err)
			break
		}
		if batch.IsInitialState {
			clear(addresses)
		}
		for _, change := range batch.Changes {
			if change.Held != nil {
				addresses[change.HoldID] = change.Held.Value
			} else {
				delete(addresses, change.HoldID)
			}
		}
		setBackends(slices.Collect(maps.Values(addresses)))
	}
	// Output: [10.0.0.1:80]
}

func ExampleClient_Check() {
	ctx := context.Background()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	lock, err := client.Acquire(ctx, "/ls/shop/catalog", lockstep.Shared())
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Release(ctx)
	token, err := lock.Token()
	if err != nil {
		log.Fatal(err)
	}

	// In any process:
	info, err := client.Check(ctx, "/ls/shop/catalog", token, lock.Session())
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(info.IsCurrent)
	// Output: true
}

func ExampleListener() {
	metrics := expvar.NewMap("lockstep")
	client, err := lockstep.New(lockstep.Config{Listener: lockstep.Listener{
		OnAcquire: func(_ string, waited time.Duration, _ error) { metrics.AddFloat("wait_seconds", waited.Seconds()) },
		OnRelease: func(_ string, held time.Duration) { metrics.AddFloat("hold_seconds", held.Seconds()) },
		OnLoss:    func(string, error) { metrics.Add("losses", 1) },
		OnRetry:   func(string, error) { metrics.Add("retries", 1) },
	}})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	_, err = client.Acquire(context.Background(), "/ls/shop/import")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(metrics.Get("wait_seconds") != nil)
	// Output: true
}
