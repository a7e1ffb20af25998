import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.util.ArrayList;
import java.util.concurrent.CompletableFuture;

/** Sends writes to a paused node, so that they are all open at once. Usage: Burst URL WRITES */
final class Burst {
    public static void main(String[] arguments) throws Exception {
        var client = new DefaultClient();
        var url = arguments[0];
        var writes = Integer.parseInt(arguments[1]);

        client.send(url, HttpRequest.newBuilder()).join();
        System.out.println("connected");
        System.in.readAllBytes();

        var results = new ArrayList<CompletableFuture<String>>();
        for (int number = 0; number < writes; number++) {
            // The client subscribes to the body after it has opened the stream.
            var opened = new CompletableFuture<Void>();
            var value = BodyPublishers.ofString("value");
            var body = BodyPublishers.fromPublisher(subscriber -> {
                value.subscribe(subscriber);
                opened.complete(null);
            }, value.contentLength());

            var result = client.send(url + "/" + number, HttpRequest.newBuilder().PUT(body));
            results.add(result);
            CompletableFuture.anyOf(opened, result).join();

            // After a failure, the client would wait for a new connection to the paused node.
            if (result.isDone()) {
                break;
            }
        }
        System.out.println("sent");

        results.forEach(result -> System.out.println(result.join()));
        System.out.println("done");
    }
}
