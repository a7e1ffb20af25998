// Calls the example until standard input closes. See test_examples_under_load.py.
// Usage: load PREFIX WORKERS
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"
)

var isStopped atomic.Bool

func main() {
	store := must(NewStore(os.Getenv("KV_ENDPOINTS"), os.Getenv("KV_TOKEN"), os.Getenv("KV_CA")))
	prefix := os.Args[1]
	unstarted := must(strconv.Atoi(os.Args[2]))

	go func() {
		waitForTest()
		isStopped.Store(true)
	}()

	log.Fatal(store.Watch(context.Background(), prefix, func(events []Event) {
		for ; unstarted > 0; unstarted-- {
			go work(store, fmt.Sprint(prefix, unstarted))
		}
		for _, event := range events {
			fmt.Println("event", event.Data)
		}
	}))
}

func work(store *Store, key string) {
	ctx := context.Background()
	for !isStopped.Load() {
		count := must(store.Increment(ctx, key+"/count"))
		old := must(store.Get(ctx, key+"/copy"))
		isSwapped := must(store.CompareAndSwap(ctx, key+"/copy", old, []byte(fmt.Sprint(count))))

		fmt.Println("round", key, count, isSwapped)
		time.Sleep(50 * time.Millisecond)
	}
	fmt.Println("stopped", key)
}
