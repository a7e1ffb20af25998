// Uses the Go client that scripts/generated-clients generates in ./ringkv.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"

	"./ringkv"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func body[T any](value T, _ *http.Response, err error) T { return must(value, err) }

func check(holds bool, what string) {
	if !holds {
		log.Fatal("go: failed: ", what)
	}
	fmt.Println("go:", what)
}

// The generator passes binary bodies as files.
func file(text string) *os.File {
	file := must(os.CreateTemp(".", "value"))
	must(file.WriteString(text))
	must(file.Seek(0, io.SeekStart))
	return file
}

func main() {
	settings := ringkv.NewConfiguration()
	settings.Servers = ringkv.ServerConfigurations{{URL: os.Args[1]}}
	client, ctx, key := ringkv.NewAPIClient(settings), context.Background(), "go/a b"

	tag := must(client.KeysAPI.Put(ctx, key).Body(file("one")).Execute()).Header.Get("ETag")
	version := must(strconv.ParseInt(strings.Trim(tag, `"`), 10, 64))
	check(version > 1<<32, "put returns version "+tag)

	swap := client.KeysAPI.Put(ctx, key).IfMatch(tag).Ttl("60")
	must(swap.Body(file("two")).Execute())
	rejected, err := swap.Body(file("three")).Execute()
	check(err != nil && rejected.StatusCode == 412, "compare-and-set succeeds once")

	value, response, err := client.KeysAPI.Get(ctx, key).Execute()
	text := string(must(io.ReadAll(must(value, err))))
	check(text == "two" && response.Header.Get("KV-Expires-At") != "", "get returns the value and its expiry")

	items := body(client.DefaultAPI.Scan(ctx).Prefix("go/").Execute()).Items
	listed := items[0].GetVersion()
	check(items[0].GetKey() == key && fmt.Sprintf(`"%d"`, listed) == response.Header.Get("ETag"), "a listing has the version")

	put, seconds := ringkv.NewBatchOp(ringkv.OPKIND_PUT), 60.0
	put.SetKey(key)
	put.SetValue("four")
	put.SetIfMatch(ringkv.Int64AsVersionField(&listed))
	put.SetTtl(ringkv.Float64AsTtlField(&seconds))
	batch := ringkv.NewBatchRequest([]ringkv.BatchOp{*put, *put})
	results := body(client.DefaultAPI.Batch(ctx).BatchRequest(*batch).Execute()).Results
	check(results[0].GetVersion() > listed && results[1].GetStatus() == 412, "a batch compares versions")

	// The hash of this key exceeds 2^63.
	located := body(client.RingAPI.Locate(ctx, "a").Execute())
	check(located.GetKeyHashText() == "16629034431890738719", "a hash is exact as text")
	check(len(body(client.DefaultAPI.Status(ctx).Execute()).Nodes) == 1, "the status can be decoded")
}
