// Makes each call once for each key. Usage: go run . KEY...
package main

import (
	"context"
	"fmt"
	"log"
	"os"
)

func main() {
	store := must(NewStore(os.Getenv("KV_ENDPOINTS"), os.Getenv("KV_TOKEN"), os.Getenv("KV_CA")))
	for _, key := range os.Args[1:] {
		tour(store, key)
	}
}

func tour(store *Store, key string) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	batches := make(chan []Event, 100)
	go func() {
		err := store.Watch(ctx, key, func(events []Event) { batches <- events })
		if ctx.Err() == nil {
			log.Fatal(err)
		}
	}()
	<-batches // The watch has started.

	fmt.Println("count:", must(store.Increment(ctx, key)))

	old := must(store.Get(ctx, key))
	fmt.Println("value:", string(old.Data))
	fmt.Println("swapped:", must(store.CompareAndSwap(ctx, key, old, []byte("10"))))
	fmt.Println("swapped again:", must(store.CompareAndSwap(ctx, key, old, []byte("20"))))

	var events []Event
	for len(events) == 0 {
		events = <-batches
	}
	fmt.Println("event:", events[0].Kind, events[0].Data)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
