// Opens many watches with the example, and then makes a call. Usage: watches KEY WATCHES
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
)

func main() {
	store := must(NewStore(os.Getenv("KV_ENDPOINTS"), "", ""))
	ctx := context.Background()
	key := os.Args[1]

	for left := must(strconv.Atoi(os.Args[2])); left > 0; left-- {
		started, markStarted := context.WithCancel(ctx)
		go func() { log.Fatal(store.Watch(ctx, key, func([]Event) { markStarted() })) }()
		<-started.Done()
	}

	fmt.Println("count", must(store.Increment(ctx, key)))
	waitForTest()
}
