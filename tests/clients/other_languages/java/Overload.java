import com.google.gson.JsonParser;
import io.milvus.v2.client.ConnectConfig;
import io.milvus.v2.client.MilvusClientV2;
import io.milvus.v2.service.collection.request.HasCollectionReq;
import io.milvus.v2.service.vector.request.InsertReq;
import io.milvus.v2.service.vector.request.QueryIteratorReq;
import io.milvus.v2.service.vector.request.SearchReq;
import io.milvus.v2.service.vector.request.data.FloatVec;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;

/** Repeats calls until it is killed, and prints each outcome. See test_overload.py. */
public class Overload {
    static final AtomicLong LAST_KEY = new AtomicLong();

    public static void main(String[] arguments) {
        var client = new MilvusClientV2(ConnectConfig.builder().uri("http://" + arguments[0]).rpcDeadlineMs(500).build());
        for (int caller = 0; caller < 2; caller++) {
            repeat("has", () -> client.hasCollection(HasCollectionReq.builder().collectionName("items").build()));
            repeat("search", () -> search(client));
            repeat("iterate", () -> iterate(client));
            repeat("insert", () -> insert(client));
        }
    }

    static void repeat(String name, Callable<Object> call) {
        new Thread(() -> {
            while (true) {
                Object outcome;
                try {
                    outcome = call.call();
                } catch (Exception error) {
                    outcome = "error";
                }
                System.out.println("outcome " + name + " " + outcome);
                LockSupport.parkNanos(10_000_000);
            }
        }).start();
    }

    static int search(MilvusClientV2 client) {
        var request = SearchReq.builder().collectionName("items").data(List.of(new FloatVec(List.of(1f, 2f)))).limit(10);
        return client.search(request.build()).getSearchResults().stream().mapToInt(List::size).sum();
    }

    static int iterate(MilvusClientV2 client) {
        var request = QueryIteratorReq.builder().collectionName("items").batchSize(50).outputFields(List.of("id"));
        var pages = client.queryIterator(request.build());
        int count = 0;
        for (var page = pages.next(); !page.isEmpty(); page = pages.next()) {
            count += page.size();
        }
        return count;
    }

    static long insert(MilvusClientV2 client) {
        long key = LAST_KEY.incrementAndGet();
        var row = JsonParser.parseString("{'id': " + key + ", 'vector': [1, 2]}").getAsJsonObject();
        client.insert(InsertReq.builder().collectionName("written").data(List.of(row)).build());
        return key;
    }
}
