import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import io.milvus.common.clientenum.FunctionType;
import io.milvus.v2.client.ConnectConfig;
import io.milvus.v2.client.MilvusClientV2;
import io.milvus.v2.common.ConsistencyLevel;
import io.milvus.v2.common.DataType;
import io.milvus.v2.common.IndexParam;
import io.milvus.v2.service.collection.request.AddFieldReq;
import io.milvus.v2.service.collection.request.CreateCollectionReq;
import io.milvus.v2.service.collection.request.DropCollectionReq;
import io.milvus.v2.service.collection.request.HasCollectionReq;
import io.milvus.v2.service.collection.request.LoadCollectionReq;
import io.milvus.v2.service.vector.request.AnnSearchReq;
import io.milvus.v2.service.vector.request.DeleteReq;
import io.milvus.v2.service.vector.request.HybridSearchReq;
import io.milvus.v2.service.vector.request.InsertReq;
import io.milvus.v2.service.vector.request.QueryIteratorReq;
import io.milvus.v2.service.vector.request.QueryReq;
import io.milvus.v2.service.vector.request.SearchReq;
import io.milvus.v2.service.vector.request.data.EmbeddedText;
import io.milvus.v2.service.vector.request.data.EmbeddingList;
import io.milvus.v2.service.vector.request.data.FloatVec;
import io.milvus.v2.service.vector.request.ranker.RRFRanker;
import java.util.ArrayList;
import java.util.List;

/** Round trips of a few rows by Milvus's Java client: `java RoundTrip.java HOST:PORT`. Fails where anything is not exact. */
public class RoundTrip {
    static final String NAME = "from_java";

    static void same(String what, Object found, Object wanted) {
        if (!wanted.equals(found)) {
            throw new AssertionError(what + ": " + found + ", not " + wanted);
        }
    }

    public static void main(String[] arguments) {
        ConnectConfig config = ConnectConfig.builder().uri("http://" + arguments[0]).token(arguments[1]).build();
        MilvusClientV2 client = new MilvusClientV2(config);
        // No double holds these.
        long[] ids = {9007199254740993L, 9223372036854775807L, -9007199254740993L};
        String[] vectors = {"[1, 0]", "[0, 1]", "[-1, 0]"};

        CreateCollectionReq.CollectionSchema schema = client.createSchema();
        schema.addField(AddFieldReq.builder().fieldName("id").dataType(DataType.Int64).isPrimaryKey(true).build());
        schema.addField(AddFieldReq.builder().fieldName("twin").dataType(DataType.Int64).build());
        schema.addField(AddFieldReq.builder().fieldName("vector").dataType(DataType.FloatVector).dimension(2).build());
        IndexParam index = IndexParam.builder().fieldName("vector").indexType(IndexParam.IndexType.FLAT)
                .metricType(IndexParam.MetricType.COSINE).build();
        client.createCollection(CreateCollectionReq.builder().collectionName(NAME).collectionSchema(schema)
                .indexParams(List.of(index)).consistencyLevel(ConsistencyLevel.STRONG).build());

        List<JsonObject> rows = new ArrayList<>();
        for (int row = 0; row < ids.length; row++) {
            JsonObject one = new JsonObject();
            one.addProperty("id", ids[row]);
            one.addProperty("twin", ids[row]);
            one.add("vector", JsonParser.parseString(vectors[row]));
            rows.add(one);
        }
        same("inserted", client.insert(InsertReq.builder().collectionName(NAME).data(rows).build()).getInsertCnt(), 3L);
        client.loadCollection(LoadCollectionReq.builder().collectionName(NAME).build());

        var found = client.search(SearchReq.builder().collectionName(NAME).data(List.of(new FloatVec(List.of(0.1f, 1f))))
                .limit(2).outputFields(List.of("twin")).build()).getSearchResults().get(0);
        same("nearest", found.get(0).getId(), ids[1]);
        same("twin of the second", found.get(1).getEntity().get("twin"), ids[0]);

        client.delete(DeleteReq.builder().collectionName(NAME).ids(List.of(ids[1])).build());
        var left = client.query(QueryReq.builder().collectionName(NAME).filter("id > 0").outputFields(List.of("twin"))
                .build()).getQueryResults();
        same("rows left", left.size(), 1);
        same("twin left", left.get(0).getEntity().get("twin"), ids[0]);
        client.dropCollection(DropCollectionReq.builder().collectionName(NAME).build());
        same("still there", client.hasCollection(HasCollectionReq.builder().collectionName(NAME).build()), false);
        films(client);
        client.close();
    }

    /** Texts that the server makes vectors of, arrays of structs, nulls and undeclared keys. */
    static void films(MilvusClientV2 client) {
        String name = "films_from_java";
        CreateCollectionReq.CollectionSchema schema = client.createSchema();
        schema.setEnableDynamicField(true);
        schema.addField(AddFieldReq.builder().fieldName("id").dataType(DataType.Int64).isPrimaryKey(true).build());
        schema.addField(AddFieldReq.builder().fieldName("title").dataType(DataType.VarChar).enableAnalyzer(true).build());
        schema.addField(AddFieldReq.builder().fieldName("words").dataType(DataType.SparseFloatVector).build());
        schema.addField(AddFieldReq.builder().fieldName("marks").dataType(DataType.Array).elementType(DataType.Int8)
                .maxCapacity(4).isNullable(true).build());
        schema.addField(AddFieldReq.builder().fieldName("clips").dataType(DataType.Array).elementType(DataType.Struct)
                .maxCapacity(4)
                .addStructField(AddFieldReq.builder().fieldName("second").dataType(DataType.Int32).build())
                .addStructField(AddFieldReq.builder().fieldName("look").dataType(DataType.FloatVector).dimension(2)
                        .build())
                .build());
        schema.addFunction(CreateCollectionReq.Function.builder().name("bm25").functionType(FunctionType.BM25)
                .inputFieldNames(List.of("title")).outputFieldNames(List.of("words")).build());
        IndexParam words = IndexParam.builder().fieldName("words")
                .indexType(IndexParam.IndexType.SPARSE_INVERTED_INDEX).metricType(IndexParam.MetricType.BM25).build();
        IndexParam looks = IndexParam.builder().fieldName("clips[look]").indexName("looks")
                .indexType(IndexParam.IndexType.HNSW).metricType(IndexParam.MetricType.MAX_SIM_COSINE).build();
        client.createCollection(CreateCollectionReq.builder().collectionName(name).collectionSchema(schema)
                .indexParams(List.of(words, looks)).consistencyLevel(ConsistencyLevel.STRONG).build());

        String red = "{'id': 1, 'title': 'the red house', 'color': 'red', 'clips': [{'second': 5, 'look': [1, 0]}]}";
        String blue = "{'id': 2, 'title': 'a blue house', 'color': 'blue', 'marks': [3, -4], "
                + "'clips': [{'second': 6, 'look': [0, 1]}, {'second': 7, 'look': [1, 1]}]}";
        List<JsonObject> rows = new ArrayList<>();
        for (String row : List.of(red, blue)) {
            rows.add(JsonParser.parseString(row).getAsJsonObject());
        }
        client.insert(InsertReq.builder().collectionName(name).data(rows).build());

        var pages = client.queryIterator(QueryIteratorReq.builder().collectionName(name).batchSize(1)
                .outputFields(List.of("color", "marks", "clips[second]")).build());
        List<String> seen = new ArrayList<>();
        for (var page = pages.next(); !page.isEmpty(); page = pages.next()) {
            seen.add(page.get(0).get("color") + " " + page.get(0).get("marks") + " " + page.get(0).get("clips"));
        }
        same("pages", seen, List.of("red null [{second=5}]", "blue [3, -4] [{second=6}, {second=7}]"));

        EmbeddingList look = new EmbeddingList();
        look.add(new FloatVec(List.of(1f, 0f)));
        AnnSearchReq byWords = AnnSearchReq.builder().vectorFieldName("words").limit(2)
                .vectors(List.of(new EmbeddedText("red"))).build();
        AnnSearchReq byLooks = AnnSearchReq.builder().vectorFieldName("clips[look]").limit(2)
                .vectors(List.of(look)).build();
        var found = client.hybridSearch(HybridSearchReq.builder().collectionName(name).limit(2)
                .searchRequests(List.of(byWords, byLooks)).ranker(RRFRanker.builder().build()).build())
                .getSearchResults().get(0);
        same("found by two searches", List.of(found.get(0).getId(), found.get(1).getId()), List.of(1L, 2L));
        client.dropCollection(DropCollectionReq.builder().collectionName(name).build());
    }
}
