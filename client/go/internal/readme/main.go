// The first program of the README.
package main

import (
	"context"
	"fmt"
	"log"

	"lockstep"
)

func main() {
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
}

// write stands for a write to your database, which must check the fence.
func write(_ context.Context, fence uint64) error {
	fmt.Println("writing with fence", fence)
	return nil
}
