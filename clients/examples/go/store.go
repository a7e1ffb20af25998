package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	connectionsPerNode = 64
	attemptTimeout     = 6 * time.Second  // Longer than a node's request_timeout.
	callTimeout        = 30 * time.Second // Includes all retries.
	stampLifetime      = time.Minute      // No attempt of a write takes effect after this time.
	readingAgeMax      = time.Minute      // Clocks drift, so an older reading of the time is not used.
)

// Store sends requests to a ringkv cluster. Share one Store between all goroutines.
type Store struct {
	endpoints []string
	token     string
	calls     *http.Client
	watches   *http.Client
	current   atomic.Int64 // The index of the endpoint in use.
	reading   atomic.Pointer[reading]
}

// reading is the cluster's time from a response.
type reading struct {
	timeline   string
	millis     int64
	receivedAt time.Time
}

// Value is a stored value. Version is its ETag, with the quotes.
type Value struct {
	Data    []byte
	Version string
}

// NewStore takes comma-separated URLs. For a cluster without TLS, token and caFile are empty.
func NewStore(endpoints, token, caFile string) (*Store, error) {
	for _, endpoint := range strings.Split(endpoints, ",") {
		if token != "" && !strings.HasPrefix(endpoint, "https://") {
			return nil, fmt.Errorf("a token needs https://, but an endpoint is %s", endpoint)
		}
	}

	// By default, Go keeps only two idle connections, and reconnects for all other calls.
	transport := &http.Transport{
		MaxConnsPerHost:     connectionsPerNode,
		MaxIdleConnsPerHost: connectionsPerNode,
		IdleConnTimeout:     time.Minute,
		TLSClientConfig:     &tls.Config{},
		TLSHandshakeTimeout: attemptTimeout,
		DialContext:         (&net.Dialer{Timeout: attemptTimeout}).DialContext,
	}

	if caFile != "" {
		pem, err := os.ReadFile(caFile)
		if err != nil {
			return nil, err
		}

		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("no certificate in %s", caFile)
		}
		transport.TLSClientConfig.RootCAs = roots
	}

	// Watches keep their connections, so they must not count toward the limit for calls.
	unlimited := transport.Clone()
	unlimited.MaxConnsPerHost = 0
	unlimited.ResponseHeaderTimeout = attemptTimeout

	return &Store{
		endpoints: strings.Split(endpoints, ","),
		token:     token,
		calls:     &http.Client{Transport: transport},
		watches:   &http.Client{Transport: unlimited},
	}, nil
}

// Get returns nil if the key does not exist.
func (s *Store) Get(ctx context.Context, key string) (*Value, error) {
	response, err := s.call(ctx, request{"GET", keyPath(key), http.Header{}, nil})
	switch {
	case err != nil:
		return nil, err
	case response.status == http.StatusOK:
		return &Value{response.body, response.version}, nil
	case response.status == http.StatusNotFound:
		return nil, nil
	}
	return nil, response.asError()
}

// CompareAndSwap writes if the key still has the version of old, or is absent if old is nil.
func (s *Store) CompareAndSwap(ctx context.Context, key string, old *Value, data []byte) (bool, error) {
	condition := http.Header{"If-None-Match": {"*"}}
	if old != nil {
		condition = http.Header{"If-Match": {old.Version}}
	}

	response, err := s.write(ctx, request{"PUT", keyPath(key), condition, data})
	switch {
	case err != nil:
		return false, err
	case response.status == http.StatusNoContent:
		return true, nil
	case response.status == http.StatusPreconditionFailed:
		return false, nil
	}
	return false, response.asError()
}

// Increment adds 1 to a counter, and returns the result.
func (s *Store) Increment(ctx context.Context, key string) (int64, error) {
	response, err := s.write(ctx, request{"POST", keyPath(key) + "?op=incr", http.Header{}, nil})
	if err != nil {
		return 0, err
	}
	if response.status != http.StatusOK {
		return 0, response.asError()
	}
	return strconv.ParseInt(string(response.body), 10, 64)
}

// keyPath uses base64url, so that no library or proxy can resolve "." or ".." in a key.
func keyPath(key string) string {
	return "/v1/kv64/" + base64.RawURLEncoding.EncodeToString([]byte(key))
}

type request struct {
	method string
	path   string
	header http.Header
	body   []byte
}

type response struct {
	status  int
	version string
	body    []byte
}

func (r response) asError() error {
	return fmt.Errorf("status %d: %s", r.status, r.body)
}

// mayRenewStamp reports whether the write's stamp was rejected, and a new stamp cannot apply it twice.
func (r response) mayRenewStamp(mayBeApplied bool) bool {
	var problem struct{ Type, Retry string }
	if r.status < 400 || json.Unmarshal(r.body, &problem) != nil {
		return false
	}
	return problem.Type == "urn:ringkv:problem:stamp-rejected" && (!mayBeApplied || problem.Retry != "read_first")
}

// write gives all attempts the same idempotency key, so the write is applied at most once.
func (s *Store) write(ctx context.Context, r request) (response, error) {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		return response{}, err
	}

	r.header.Set("Idempotency-Key", hex.EncodeToString(id))
	return s.call(ctx, r)
}

// call tries one node after another, until it gets a final response or times out.
func (s *Store) call(ctx context.Context, r request) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	// All attempts carry the time of the first, so the cluster rejects one that arrives late.
	began := time.Now()
	if r.method != "GET" {
		r.header.Set("KV-Stamp", s.stamp(began))
	}

	backoff := 20 * time.Millisecond
	mayBeApplied, wasRenewed := false, false
	for {
		node := s.current.Load()
		result, err := s.attempt(ctx, s.endpoints[node], r)
		switch {
		case err == nil && result.mayRenewStamp(mayBeApplied):
			r.header.Set("KV-Stamp", s.stamp(began))
			if !wasRenewed {
				wasRenewed = true
				continue
			}
		case err == nil && !isRetryable(result.status):
			return result, nil
		default:
			mayBeApplied = true
		}
		if err == nil {
			err = result.asError()
		}

		// Unlike a missed deadline, a cancellation says nothing about the node.
		if ctx.Err() == context.Canceled {
			return response{}, ctx.Err()
		}

		// Calls that fail together move on by only one node.
		s.current.CompareAndSwap(node, (node+1)%int64(len(s.endpoints)))

		jitter := time.Duration(time.Now().UnixNano()) % backoff
		select {
		case <-ctx.Done():
			return response{}, fmt.Errorf("%w; last attempt: %v", ctx.Err(), err)
		case <-time.After(jitter):
		}

		if backoff < time.Second {
			backoff *= 2
		}
	}
}

// stamp returns the KV-Stamp of a write. The cluster responds to "unknown" with its time.
func (s *Store) stamp(began time.Time) string {
	last := s.reading.Load()
	if last == nil || time.Since(last.receivedAt) > readingAgeMax {
		return "unknown"
	}

	millis := last.millis + began.Sub(last.receivedAt).Milliseconds()
	return fmt.Sprintf("%s.%d.%d", last.timeline, millis, stampLifetime.Milliseconds())
}

func (s *Store) recordTime(header string) {
	timeline, text, _ := strings.Cut(header, ".")
	if millis, err := strconv.ParseInt(text, 10, 64); err == nil {
		s.reading.Store(&reading{timeline, millis, time.Now()})
	}
}

func isRetryable(status int) bool {
	return status == 408 || status == 429 || status == 502 || status == 503 || status == 504
}

func (s *Store) attempt(ctx context.Context, endpoint string, r request) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()

	opened, err := s.open(ctx, s.calls, endpoint, r)
	if err != nil {
		return response{}, err
	}
	defer opened.Body.Close()
	s.recordTime(opened.Header.Get("KV-Timeline"))

	// A connection is reused only after its response has been read to the end.
	body, err := io.ReadAll(opened.Body)
	return response{opened.StatusCode, opened.Header.Get("ETag"), body}, err
}

func (s *Store) open(ctx context.Context, client *http.Client, endpoint string, r request) (*http.Response, error) {
	outgoing, err := http.NewRequestWithContext(ctx, r.method, endpoint+r.path, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}

	outgoing.Header = r.header.Clone()
	if s.token != "" {
		outgoing.Header.Set("Authorization", "Bearer "+s.token)
	}
	return client.Do(outgoing)
}
