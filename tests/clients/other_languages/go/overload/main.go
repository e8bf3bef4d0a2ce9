// Repeats calls until it is killed, and prints each outcome. See test_overload.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"

	"github.com/milvus-io/milvus/client/v2/entity"
	"github.com/milvus-io/milvus/client/v2/milvusclient"
)

var lastKey atomic.Int64

func timed() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	context.AfterFunc(ctx, cancel)
	return ctx
}

func has(client *milvusclient.Client) (any, error) {
	return client.HasCollection(timed(), milvusclient.NewHasCollectionOption("items"))
}

func search(client *milvusclient.Client) (any, error) {
	results, err := client.Search(timed(), milvusclient.NewSearchOption("items", 10, []entity.Vector{entity.FloatVector{1, 2}}))
	if err != nil || len(results) == 0 {
		return 0, err
	}
	return results[0].ResultCount, results[0].Err
}

func iterate(client *milvusclient.Client) (any, error) {
	pages, err := client.QueryIterator(timed(), milvusclient.NewQueryIteratorOption("items").WithBatchSize(50).WithOutputFields("id"))
	if err != nil {
		return nil, err
	}
	for count := 0; ; {
		page, err := pages.Next(timed())
		if errors.Is(err, io.EOF) {
			return count, nil
		}
		if err != nil {
			return nil, err
		}
		count += page.ResultCount
	}
}

func insert(client *milvusclient.Client) (any, error) {
	key := lastKey.Add(1)
	_, err := client.Insert(timed(), milvusclient.NewColumnBasedInsertOption("written").
		WithInt64Column("id", []int64{key}).WithFloatVectorColumn("vector", 2, [][]float32{{1, 2}}))
	return key, err
}

func main() {
	client, err := milvusclient.New(context.Background(), &milvusclient.ClientConfig{Address: os.Args[1]})
	if err != nil {
		panic(err)
	}
	calls := map[string]func(*milvusclient.Client) (any, error){"has": has, "search": search, "iterate": iterate, "insert": insert}
	for name, call := range calls {
		for range 2 {
			go func() {
				for {
					outcome, err := call(client)
					if err != nil {
						outcome = "error"
					}
					fmt.Println("outcome", name, outcome)
					time.Sleep(10 * time.Millisecond)
				}
			}()
		}
	}
	select {}
}
