package main

import (
	"bufio"
	"context"
	"io"
	"log"
	"net/http"
	"net/url"
	"strings"
	"time"
)

const (
	streamLifetime = 30 * time.Second // Bounds the time spent on a node that hangs.
	resumeDelay    = 250 * time.Millisecond
)

// Event is a "put", "delete" or "expire". Data is JSON with the key and its version.
type Event struct {
	Kind string
	Data string
}

// Watch reports changes to the keys with a prefix, until ctx ends or a node rejects the watch.
// The first call of onEvents shows that the watch has started. A call may have no events.
func (s *Store) Watch(ctx context.Context, prefix string, onEvents func([]Event)) error {
	w := watch{store: s, prefix: prefix, onEvents: onEvents}

	for node := 0; ; node = (node + 1) % len(s.endpoints) {
		if err := w.follow(ctx, s.endpoints[node]); err != nil {
			return err
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(resumeDelay):
		}
	}
}

type watch struct {
	store       *Store
	prefix      string
	onEvents    func([]Event)
	resumeToken string
}

// follow reads one node's stream. It returns an error only if resuming would not help.
func (w *watch) follow(ctx context.Context, endpoint string) error {
	ctx, cancel := context.WithTimeout(ctx, streamLifetime)
	defer cancel()

	// The body of a POST has room for the long resume tokens of large clusters.
	prefix := strings.ReplaceAll(url.QueryEscape(w.prefix), "+", "%20")
	header := http.Header{"KV-Partial-Resume": {"true"}}
	r := request{"POST", "/v1/watch?prefix=" + prefix, header, []byte(w.resumeToken)}

	stream, err := w.store.open(ctx, w.store.watches, endpoint, r)
	if err != nil {
		log.Printf("watch: %v", err)
		return nil
	}
	defer stream.Body.Close()

	if stream.StatusCode == http.StatusOK {
		w.read(bufio.NewReader(stream.Body))
	} else if !isRetryable(stream.StatusCode) {
		problem, _ := io.ReadAll(stream.Body)
		return response{status: stream.StatusCode, body: problem}.asError()
	}
	return nil
}

// read holds events back until a resume token covers them, so resuming does not repeat them.
func (w *watch) read(stream *bufio.Reader) {
	var events []Event
	fields := map[string]string{}

	for {
		line, err := stream.ReadString('\n')
		if err != nil {
			return
		}

		if line != "\n" {
			name, value, _ := strings.Cut(line, ":")
			fields[name] = strings.TrimSpace(value)
			continue
		}

		if kind := fields["event"]; kind != "" && kind != "progress" {
			events = append(events, Event{kind, fields["data"]})
		} else if fields["id"] != "" {
			w.onEvents(events)
			w.resumeToken = fields["id"]
			events = nil
		}
		fields = map[string]string{}
	}
}
