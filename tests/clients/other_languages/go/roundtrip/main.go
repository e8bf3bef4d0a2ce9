// Round trips of a few rows by Milvus's Go client: `go run ./roundtrip HOST:PORT`. Ends with status 1 where anything is not exact.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/milvus-io/milvus/client/v2/column"
	"github.com/milvus-io/milvus/client/v2/entity"
	"github.com/milvus-io/milvus/client/v2/index"
	"github.com/milvus-io/milvus/client/v2/milvusclient"
)

const name = "from_go"

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func same(what string, found, wanted any) {
	if fmt.Sprint(found) != fmt.Sprint(wanted) {
		check(fmt.Errorf("%s: %v, not %v", what, found, wanted))
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	client, err := milvusclient.New(ctx, &milvusclient.ClientConfig{Address: os.Args[1], APIKey: os.Args[2]})
	check(err)
	defer client.Close(ctx)

	// No float64 holds these.
	ids := []int64{9007199254740993, 9223372036854775807, -9007199254740993}
	vectors := [][]float32{{1, 0}, {0, 1}, {-1, 0}}

	schema := entity.NewSchema().
		WithField(entity.NewField().WithName("id").WithDataType(entity.FieldTypeInt64).WithIsPrimaryKey(true)).
		WithField(entity.NewField().WithName("twin").WithDataType(entity.FieldTypeInt64)).
		WithField(entity.NewField().WithName("vector").WithDataType(entity.FieldTypeFloatVector).WithDim(2))
	check(client.CreateCollection(ctx, milvusclient.NewCreateCollectionOption(name, schema).
		WithConsistencyLevel(entity.ClStrong).
		WithIndexOptions(milvusclient.NewCreateIndexOption(name, "vector", index.NewFlatIndex(entity.COSINE)))))
	inserted, err := client.Insert(ctx, milvusclient.NewColumnBasedInsertOption(name,
		column.NewColumnInt64("id", ids), column.NewColumnInt64("twin", ids),
		column.NewColumnFloatVector("vector", 2, vectors)))
	check(err)
	same("inserted", inserted.InsertCount, 3)
	loading, err := client.LoadCollection(ctx, milvusclient.NewLoadCollectionOption(name))
	check(err)
	check(loading.Await(ctx))

	results, err := client.Search(ctx, milvusclient.NewSearchOption(name, 2, []entity.Vector{entity.FloatVector{0.1, 1}}).
		WithOutputFields("twin"))
	check(err)
	nearest, err := results[0].IDs.GetAsInt64(0)
	check(err)
	same("nearest", nearest, ids[1])
	twin, err := results[0].GetColumn("twin").GetAsInt64(1)
	check(err)
	same("twin of the second", twin, ids[0])

	_, err = client.Delete(ctx, milvusclient.NewDeleteOption(name).WithInt64IDs("id", ids[1:2]))
	check(err)
	left, err := client.Query(ctx, milvusclient.NewQueryOption(name).WithFilter("id > 0").WithOutputFields("twin"))
	check(err)
	same("rows left", left.ResultCount, 1)
	twin, err = left.GetColumn("twin").GetAsInt64(0)
	check(err)
	same("twin left", twin, ids[0])
	check(client.DropCollection(ctx, milvusclient.NewDropCollectionOption(name)))
	there, err := client.HasCollection(ctx, milvusclient.NewHasCollectionOption(name))
	check(err)
	same("still there", there, false)
	films(ctx, client)
}

// films has texts that the server makes vectors of, nulls and undeclared keys.
func films(ctx context.Context, client *milvusclient.Client) {
	const name = "films_from_go"
	field := func(name string, kind entity.FieldType) *entity.Field {
		return entity.NewField().WithName(name).WithDataType(kind)
	}
	schema := entity.NewSchema().WithDynamicFieldEnabled(true).
		WithField(field("id", entity.FieldTypeVarChar).WithMaxLength(9).WithIsPrimaryKey(true)).
		WithField(field("title", entity.FieldTypeVarChar).WithMaxLength(99).WithEnableAnalyzer(true)).
		WithField(field("words", entity.FieldTypeSparseVector)).
		WithField(field("look", entity.FieldTypeFloatVector).WithDim(2)).
		WithField(field("year", entity.FieldTypeInt16).WithNullable(true)).
		WithFunction(entity.NewFunction().WithName("bm25").WithType(entity.FunctionTypeBM25).
			WithInputFields("title").WithOutputFields("words"))
	check(client.CreateCollection(ctx, milvusclient.NewCreateCollectionOption(name, schema).
		WithConsistencyLevel(entity.ClStrong).WithIndexOptions(
		milvusclient.NewCreateIndexOption(name, "words", index.NewSparseInvertedIndex(entity.BM25, 0)),
		milvusclient.NewCreateIndexOption(name, "look", index.NewHNSWIndex(entity.COSINE, 8, 64)))))
	loading, err := client.LoadCollection(ctx, milvusclient.NewLoadCollectionOption(name))
	check(err)
	check(loading.Await(ctx))

	years, err := column.NewNullableColumnInt16("year", []int16{1999}, []bool{false, true})
	check(err)
	_, err = client.Insert(ctx, milvusclient.NewColumnBasedInsertOption(name, years).
		WithVarcharColumn("id", []string{"a", "b"}).
		WithVarcharColumn("title", []string{"the red house", "a blue house"}).
		WithVarcharColumn("color", []string{"red", "blue"}).
		WithFloatVectorColumn("look", 2, [][]float32{{1, 0}, {0, 1}}))
	check(err)

	pages, err := client.QueryIterator(ctx, milvusclient.NewQueryIteratorOption(name).WithBatchSize(1).
		WithOutputFields("year", "color"))
	check(err)
	var seen []string
	for page, err := pages.Next(ctx); !errors.Is(err, io.EOF); page, err = pages.Next(ctx) {
		check(err)
		unknown, err := page.GetColumn("year").IsNull(0)
		check(err)
		color, err := page.GetColumn("color").GetAsString(0)
		check(err)
		seen = append(seen, fmt.Sprintf("%s %t", color, unknown))
	}
	same("pages", seen, []string{"red true", "blue false"})

	found, err := client.HybridSearch(ctx, milvusclient.NewHybridSearchOption(name, 2,
		milvusclient.NewAnnRequest("words", 2, entity.Text("red")),
		milvusclient.NewAnnRequest("look", 2, entity.FloatVector{1, 0.1})).WithReranker(milvusclient.NewRRFReranker()))
	check(err)
	best, err := found[0].IDs.GetAsString(0)
	check(err)
	same("best of two searches", best, "a")
	same("rows of two searches", found[0].ResultCount, 2)

	_, err = client.Upsert(ctx, milvusclient.NewColumnBasedInsertOption(name).WithPartialUpdate(true).
		WithVarcharColumn("id", []string{"a"}).WithInt16Column("year", []int16{2001}))
	check(err)
	changed, err := client.Query(ctx, milvusclient.NewQueryOption(name).WithFilter("year > {y}").
		WithTemplateParam("y", 2000).WithOutputFields("title"))
	check(err)
	title, err := changed.GetColumn("title").GetAsString(0)
	check(err)
	same("title of what was updated", title, "the red house")
	check(client.DropCollection(ctx, milvusclient.NewDropCollectionOption(name)))
}
