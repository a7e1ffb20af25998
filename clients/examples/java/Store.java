import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.Base64;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Sends requests to a ringkv cluster. Share one Store between all threads. */
final class Store {
    /** A stored value. The version is its ETag, with the quotes. */
    record Value(byte[] data, String version) {}

    /** The cluster's time from a response, and the System.nanoTime at which it was received. */
    private record Reading(String timeline, long millis, long receivedAt) {}

    static final Set<Integer> RETRYABLE = Set.of(408, 429, 502, 503, 504);
    private static final int CONNECTIONS = 64;
    // Longer than a node's request_timeout.
    private static final Duration ATTEMPT_TIMEOUT = Duration.ofSeconds(6);
    // No attempt starts after this time.
    private static final Duration CALL_TIMEOUT = Duration.ofSeconds(30);
    // No attempt of a write takes effect after this time.
    private static final Duration STAMP_LIFETIME = Duration.ofMinutes(1);
    // Clocks drift, so an older reading of the time is not used.
    private static final Duration READING_AGE_MAX = Duration.ofMinutes(1);

    final List<String> endpoints;
    private final String token;
    private final HttpClient client;
    private final AtomicInteger currentNode = new AtomicInteger();
    // HttpClient has no limit of its own: it opens a connection for each concurrent call.
    private final Semaphore connections = new Semaphore(CONNECTIONS, true);
    private volatile Reading reading;

    /** Takes comma-separated URLs. For a cluster without TLS, token and caFile are null. */
    Store(String endpoints, String token, String caFile) throws IOException, GeneralSecurityException {
        // Over HTTP/2, Java 17.0.15 fails all calls in flight when a node announces its shutdown.
        var builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1);
        if (caFile != null) {
            builder.sslContext(trusting(Path.of(caFile)));
        }

        this.client = builder.build();
        this.endpoints = List.of(endpoints.split(","));
        this.token = token;

        for (var endpoint : this.endpoints) {
            if (token != null && !token.isEmpty() && !endpoint.startsWith("https://")) {
                throw new IllegalArgumentException("a token needs https://, but an endpoint is " + endpoint);
            }
        }
    }

    /** Returns null if the key does not exist. */
    Value get(String key) throws IOException, InterruptedException {
        var response = call(keyPath(key), HttpRequest.newBuilder(), false);
        return switch (response.statusCode()) {
            case 200 -> new Value(response.body(), response.headers().firstValue("ETag").orElseThrow());
            case 404 -> null;
            default -> throw failure(response);
        };
    }

    /** Writes if the key still has the version of old, or is absent if old is null. */
    boolean compareAndSwap(String key, Value old, byte[] data) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder().PUT(BodyPublishers.ofByteArray(data));
        if (old == null) {
            request.header("If-None-Match", "*");
        } else {
            request.header("If-Match", old.version());
        }

        var response = write(keyPath(key), request);
        return switch (response.statusCode()) {
            case 204 -> true;
            case 412 -> false;
            default -> throw failure(response);
        };
    }

    /** Adds 1 to a counter, and returns the result. */
    long increment(String key) throws IOException, InterruptedException {
        var request = HttpRequest.newBuilder().POST(BodyPublishers.noBody());
        var response = write(keyPath(key) + "?op=incr", request);
        if (response.statusCode() != 200) {
            throw failure(response);
        }
        return Long.parseLong(new String(response.body(), UTF_8));
    }

    /** Uses base64url, so that no library or proxy can resolve "." or ".." in a key. */
    private static String keyPath(String key) {
        return "/v1/kv64/" + Base64.getUrlEncoder().withoutPadding().encodeToString(key.getBytes(UTF_8));
    }

    /** Gives all attempts the same idempotency key, so the write is applied at most once. */
    private HttpResponse<byte[]> write(String path, HttpRequest.Builder request)
            throws IOException, InterruptedException {
        request.header("Idempotency-Key", UUID.randomUUID().toString());
        return call(path, request, true);
    }

    /** Tries one node after another, until it gets a final response or times out. */
    private HttpResponse<byte[]> call(String path, HttpRequest.Builder request, boolean isWrite)
            throws IOException, InterruptedException {
        // All attempts carry the time of the first, so the cluster rejects one that arrives late.
        long began = System.nanoTime();
        if (isWrite) {
            request.setHeader("KV-Stamp", stamp(began));
        }

        long deadline = began + CALL_TIMEOUT.toNanos();
        long backoffMillis = 20;
        boolean mayBeApplied = false;
        boolean wasRenewed = false;
        IOException lastFailure = null;

        while (acquireConnection(deadline)) {
            int node = currentNode.get();
            try {
                var response = send(endpoints.get(node) + path, request, BodyHandlers.ofByteArray());
                response.headers().firstValue("KV-Timeline").ifPresent(this::recordTime);

                if (mayRenewStamp(response, mayBeApplied)) {
                    request.setHeader("KV-Stamp", stamp(began));
                    if (!wasRenewed) {
                        wasRenewed = true;
                        continue;
                    }
                } else if (RETRYABLE.contains(response.statusCode())) {
                    mayBeApplied = true;
                } else {
                    return response;
                }
                lastFailure = failure(response);
            } catch (ExecutionException | TimeoutException error) {
                mayBeApplied = true;
                lastFailure = new IOException(error);
            } finally {
                connections.release();
            }

            // Calls that fail together move on by only one node.
            currentNode.compareAndSet(node, (node + 1) % endpoints.size());

            Thread.sleep(ThreadLocalRandom.current().nextLong(backoffMillis));
            backoffMillis = Math.min(2 * backoffMillis, 1000);
        }
        throw new IOException("the call timed out", lastFailure);
    }

    /** Returns the KV-Stamp of a write. The cluster responds to "unknown" with its time. */
    private String stamp(long began) {
        var last = reading;
        if (last == null || System.nanoTime() - last.receivedAt() > READING_AGE_MAX.toNanos()) {
            return "unknown";
        }

        long millis = last.millis() + TimeUnit.NANOSECONDS.toMillis(began - last.receivedAt());
        return last.timeline() + "." + millis + "." + STAMP_LIFETIME.toMillis();
    }

    private void recordTime(String header) {
        var fields = header.split("\\.");
        reading = new Reading(fields[0], Long.parseLong(fields[1]), System.nanoTime());
    }

    /** Returns whether the write's stamp was rejected, and a new stamp cannot apply it twice. */
    private static boolean mayRenewStamp(HttpResponse<byte[]> response, boolean mayBeApplied) {
        var problem = response.statusCode() < 400 ? "" : new String(response.body(), UTF_8);
        return problem.contains("\"type\":\"urn:ringkv:problem:stamp-rejected\"")
                && !(mayBeApplied && problem.contains("\"retry\":\"read_first\""));
    }

    private boolean acquireConnection(long deadline) throws InterruptedException {
        long remaining = deadline - System.nanoTime();
        return remaining > 0 && connections.tryAcquire(remaining, TimeUnit.NANOSECONDS);
    }

    /** Sends one request. Unlike HttpRequest.timeout, this timeout also covers a buffered body. */
    <T> HttpResponse<T> send(String url, HttpRequest.Builder request, BodyHandler<T> body)
            throws ExecutionException, InterruptedException, TimeoutException {
        request.uri(URI.create(url));
        if (token != null) {
            request.setHeader("Authorization", "Bearer " + token);
        }

        var pending = client.sendAsync(request.build(), body);
        try {
            return pending.get(ATTEMPT_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
        } finally {
            pending.cancel(true);
        }
    }

    private static IOException failure(HttpResponse<byte[]> response) {
        return new IOException("status " + response.statusCode() + ": " + new String(response.body(), UTF_8));
    }

    /** Trusts only the certificates in a PEM file. */
    static SSLContext trusting(Path caFile) throws IOException, GeneralSecurityException {
        var roots = KeyStore.getInstance(KeyStore.getDefaultType());
        roots.load(null, null);
        try (var pem = Files.newInputStream(caFile)) {
            for (var certificate : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
                roots.setCertificateEntry("ca" + roots.size(), certificate);
            }
        }

        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(roots);

        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context;
    }
}
