import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;

/** Writes with "Expect: 100-continue". Usage: Expect URL */
final class Expect {
    public static void main(String[] arguments) throws Exception {
        var request = HttpRequest.newBuilder().expectContinue(true).PUT(BodyPublishers.ofString("value"));
        var result = new DefaultClient().send(arguments[0], request);
        System.out.println(result.join());
    }
}
