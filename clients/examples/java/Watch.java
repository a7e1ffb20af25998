import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.net.URLEncoder;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;

/** Reports changes to the keys with a prefix. */
final class Watch {
    /** A "put", "delete" or "expire". The data is JSON with the key and its version. */
    record Event(String kind, String data) {}

    // Bounds the time spent on a node that hangs.
    private static final Duration STREAM_LIFETIME = Duration.ofSeconds(30);
    private static final long RESUME_DELAY_MILLIS = 250;

    private final Store store;
    private final String path;
    private final Consumer<List<Event>> onEvents;
    private String resumeToken = "";
    private volatile boolean isStopped;

    /** The first call of onEvents shows that the watch has started. A call may have no events. */
    Watch(Store store, String prefix, Consumer<List<Event>> onEvents) {
        this.store = store;
        this.path = "/v1/watch?prefix=" + URLEncoder.encode(prefix, UTF_8).replace("+", "%20");
        this.onEvents = onEvents;
    }

    /** Runs until it is stopped, or a node rejects the watch. */
    void run() throws IOException, InterruptedException {
        for (int node = 0; !isStopped; node = (node + 1) % store.endpoints.size()) {
            try {
                follow(store.endpoints.get(node));
            } catch (ExecutionException | TimeoutException error) {
                System.err.println("watch: " + error);
            }

            Thread.sleep(RESUME_DELAY_MILLIS);
        }
    }

    /** Ends the watch at the node's next message. */
    void stop() {
        isStopped = true;
    }

    private void follow(String endpoint)
            throws ExecutionException, IOException, InterruptedException, TimeoutException {
        // The body of a POST has room for the long resume tokens of large clusters.
        var request = HttpRequest.newBuilder().POST(BodyPublishers.ofString(resumeToken));
        request.header("KV-Partial-Resume", "true");

        var response = store.send(endpoint + path, request, BodyHandlers.ofInputStream());
        try (var stream = response.body()) {
            closeAfterLifetime(stream);

            int status = response.statusCode();
            if (status == 200) {
                read(new BufferedReader(new InputStreamReader(stream, UTF_8)));
            } else if (!Store.RETRYABLE.contains(status)) {
                throw new IOException("status " + status + ": " + new String(stream.readAllBytes(), UTF_8));
            }
        }
    }

    /** Holds events back until a resume token covers them, so resuming does not repeat them. */
    private void read(BufferedReader stream) {
        var events = new ArrayList<Event>();
        var fields = new HashMap<String, String>();

        for (var line = nextLine(stream); line != null && !isStopped; line = nextLine(stream)) {
            if (!line.isEmpty()) {
                var parts = line.split(":", 2);
                fields.put(parts[0], parts.length == 2 ? parts[1].trim() : "");
                continue;
            }

            var kind = fields.get("event");
            if (kind != null && !kind.equals("progress")) {
                events.add(new Event(kind, fields.get("data")));
            } else if (fields.containsKey("id")) {
                onEvents.accept(List.copyOf(events));
                resumeToken = fields.get("id");
                events.clear();
            }
            fields.clear();
        }
    }

    /** Returns null when the stream ends or breaks. */
    private static String nextLine(BufferedReader stream) {
        try {
            return stream.readLine();
        } catch (IOException broken) {
            return null;
        }
    }

    private static void closeAfterLifetime(InputStream stream) {
        var later = CompletableFuture.delayedExecutor(STREAM_LIFETIME.toSeconds(), TimeUnit.SECONDS);
        later.execute(() -> {
            try {
                stream.close();
            } catch (IOException error) {
                System.err.println("watch: " + error);
            }
        });
    }
}
