// Sends writes to a paused node, and then reads that miss their deadlines. Usage: deadlines URL WRITES
package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// The reads take at least half a second.
const (
	rounds        = 10
	readsPerRound = 20
	readDeadline  = 50 * time.Millisecond
)

func main() {
	url := os.Args[1]
	writes := must(strconv.Atoi(os.Args[2]))

	send(must(http.NewRequest("HEAD", url, nil)))
	fmt.Println("connected")
	waitForTest()

	results := make(chan string)
	for number := 0; number < writes; number++ {
		startWrite(fmt.Sprintf("%s/%d", url, number), results)
	}

	for round := 0; round < rounds; round++ {
		missDeadlines(url, readsPerRound)
	}
	fmt.Println("sent")

	for number := 0; number < writes; number++ {
		fmt.Println(<-results)
	}
	fmt.Println("done")
}

// startWrite returns when the request has been sent.
func startWrite(url string, results chan<- string) {
	sent, markSent := context.WithCancel(context.Background())
	request := must(http.NewRequestWithContext(onSent(markSent), "PUT", url, strings.NewReader("value")))

	go func() { results <- send(request) }()
	<-sent.Done()
}

// missDeadlines returns when count reads have been sent and have timed out.
func missDeadlines(url string, count int) {
	var readers sync.WaitGroup
	readers.Add(count)

	for reader := 0; reader < count; reader++ {
		go func() {
			defer readers.Done()

			var wasSent atomic.Bool
			for !wasSent.Load() {
				ctx, cancel := context.WithTimeout(onSent(func() { wasSent.Store(true) }), readDeadline)
				send(must(http.NewRequestWithContext(ctx, "GET", url, nil)))
				cancel()
			}
		}()
	}
	readers.Wait()
}

func onSent(notify func()) context.Context {
	trace := &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { notify() }}
	return httptrace.WithClientTrace(context.Background(), trace)
}
