// The commands for partitions.

package main

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"lockstep"
)

// A member is a task's worker in a partition group.
type member struct {
	unblock context.CancelFunc
	// runs has the latest run of each index.
	runs sync.Map
}

type run struct {
	partition *lockstep.Partition
	fail      context.CancelFunc
}

func (t *task) partitions(name string, count int, address, style string) {
	unblocked, unblock := context.WithCancel(context.Background())
	t.member.unblock = unblock
	work := func(ctx context.Context, partition *lockstep.Partition) error {
		failed, fail := context.WithCancel(context.Background())
		defer fail()
		t.member.runs.Store(partition.Index(), run{partition, fail})
		fence, err := partition.Fence()
		if err != nil {
			return nil
		}
		t.emit("started", partition.Index(), fence)
		defer t.emit("stopped", partition.Index())
		select {
		case <-failed.Done():
			return errors.New("the test made this work fail")
		case <-ctx.Done():
		}
		if style == "stubborn" {
			<-unblocked.Done()
		}
		return ctx.Err()
	}
	go func() {
		if err := t.client.Partitions(t.ctx, name, count, address, work); !errors.Is(err, lockstep.ErrClosed) {
			t.report("left", err)
		}
	}()
}

func (t *task) partitionFence(index int) {
	var result any = "none"
	if latest, exists := t.member.runs.Load(index); exists {
		if fence, err := latest.(run).partition.Fence(); err == nil {
			result = fence
		}
	}
	t.emit("partition-fence", index, result)
}

func (t *task) fail(index int) {
	if latest, exists := t.member.runs.Load(index); exists {
		latest.(run).fail()
	}
}

func (t *task) owners(name, key string) {
	address := func(owner lockstep.Holder, _ bool) string { return cmp.Or(owner.Value, "-") }
	for assignment, err := range t.client.ObservePartitions(t.ctx, name) {
		if errors.Is(err, lockstep.ErrClosed) || t.ctx.Err() != nil {
			return
		}
		words := []any{assignment.Count(), address(assignment.OwnerOf(key))}
		for index := range assignment.Count() {
			words = append(words, address(assignment.Owner(index)))
		}
		t.report("owners", err, words...)
	}
}
