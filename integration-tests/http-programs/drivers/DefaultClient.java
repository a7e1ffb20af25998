import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.util.concurrent.CompletableFuture;

/** Java's HttpClient, with no settings but the CA and the token. */
final class DefaultClient {
    private final HttpClient client;

    DefaultClient() throws GeneralSecurityException, IOException {
        var builder = HttpClient.newBuilder();
        if (System.getenv("KV_CA") != null) {
            builder.sslContext(Store.trusting(Path.of(System.getenv("KV_CA"))));
        }
        client = builder.build();
    }

    /** Completes with the protocol and the status, or with the error. */
    CompletableFuture<String> send(String url, HttpRequest.Builder request) {
        request.uri(URI.create(url));
        if (System.getenv("KV_TOKEN") != null) {
            request.header("Authorization", "Bearer " + System.getenv("KV_TOKEN"));
        }

        return client.sendAsync(request.build(), BodyHandlers.discarding()).handle((response, error) -> {
            if (error != null) {
                return error.toString();
            }

            var protocol = response.version() == HttpClient.Version.HTTP_2 ? "HTTP/2" : "HTTP/1";
            return protocol + " " + response.statusCode();
        });
    }
}
