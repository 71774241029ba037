// The first program of the README.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/go-co-op/gocron/v2"

	"lockstep"
	"lockstep/gocronlock"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	client, err := lockstep.New(lockstep.Config{})
	if err != nil {
		return err
	}
	locker, err := gocronlock.NewLocker(client, gocronlock.LockerConfig{Prefix: "/ls/shop-jobs", Period: 5 * time.Second})
	if err != nil {
		return err
	}
	scheduler, err := gocron.NewScheduler()
	if err != nil {
		return err
	}
	if _, err := locker.NewJob(scheduler, "refresh", gocron.CronJob("*/5 * * * * *", true), refresh); err != nil {
		return err
	}
	scheduler.Start()
	<-ctx.Done()
	if err := scheduler.Shutdown(); err != nil {
		return err // A job may still be running, so do not release its lock.
	}
	return client.Close()
}

func refresh(_ context.Context, lock *lockstep.Lock) error {
	fence, err := lock.Fence() // Fails once the lock is lost.
	if err != nil {
		return err
	}
	fmt.Println("refreshing with fence", fence)
	return nil
}
