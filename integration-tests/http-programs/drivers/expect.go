// Writes with "Expect: 100-continue", and sends the body anyway after WAIT. Usage: expect URL WAIT
package main

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"
)

func main() {
	transport := http.DefaultTransport.(*http.Transport)
	transport.ExpectContinueTimeout = must(time.ParseDuration(os.Args[2]))

	request := must(http.NewRequest("PUT", os.Args[1], strings.NewReader("value")))
	request.Header.Set("Expect", "100-continue")
	fmt.Println(send(request))
}
