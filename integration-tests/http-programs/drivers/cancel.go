// Makes a cancelled call with the example, and then a normal call. Usage: cancel KEY
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
)

func main() {
	store := must(NewStore(os.Getenv("KV_ENDPOINTS"), "", ""))
	key := os.Args[1]

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	_, err := store.Get(ctx, key)
	fmt.Println("cancelled", errors.Is(err, context.Canceled))

	fmt.Println("count", must(store.Increment(context.Background(), key)))
}
