package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// waitForTest returns when the test closes standard input.
func waitForTest() {
	must(io.ReadAll(os.Stdin))
}

// send uses Go's default client, and returns the protocol and the status, or the error.
func send(request *http.Request) string {
	if token := os.Getenv("KV_TOKEN"); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()

	return fmt.Sprintf("HTTP/%d %d", response.ProtoMajor, response.StatusCode)
}

func init() {
	os.Setenv("SSL_CERT_FILE", os.Getenv("KV_CA"))
}
