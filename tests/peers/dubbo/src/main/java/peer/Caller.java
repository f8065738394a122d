package peer;

import com.google.protobuf.StringValue;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.dubbo.common.stream.StreamObserver;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.rpc.StatusRpcException;

/**
 * {@code Caller REGISTRY_URL} is a consumer that prints "ready", and then makes one call for each line of its input.
 *
 * <p>A line has five fields, separated by tabs: the interface, version, group, method and text. The answer is one line
 * with the replies, separated by commas, or with the error.
 */
public final class Caller {
    private static final int TIMEOUT_MS = 60_000;
    private static final Map<Target, Greeter> greeters = new HashMap<>();

    private record Target(String service, String version, String group) {}

    public static void main(String[] arguments) throws IOException {
        Applications.create("java-consumer", arguments[0]).start();
        System.out.println("ready");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        input.lines().map(Caller::answer).forEach(System.out::println);
        Runtime.getRuntime().halt(0);
    }

    private static String answer(String line) {
        String[] fields = line.split("\t", -1);
        Target target = new Target(fields[0], fields[1], fields[2]);
        try {
            return call(greeters.computeIfAbsent(target, Caller::connect), fields[3], fields[4]);
        } catch (Exception error) {
            error.printStackTrace();
            return describe(error).replace('\n', ' ');
        }
    }

    private static Greeter connect(Target target) {
        ReferenceConfig<Greeter> reference = new ReferenceConfig<>();
        reference.setInterface(target.service());
        reference.setVersion(target.version());
        reference.setGroup(target.group());
        reference.setTimeout(TIMEOUT_MS);
        return reference.get();
    }

    private static String call(Greeter greeter, String method, String text) throws Exception {
        List<String> replies = new ArrayList<>();
        CompletableFuture<Void> ended = new CompletableFuture<>();
        StreamObserver<StringValue> observer =
                Observers.of(replies::add, ended::completeExceptionally, () -> ended.complete(null));
        switch (method) {
            case "hello" -> {
                return greeter.hello(StringValue.of(text)).getValue();
            }
            case "find" -> {
                return greeter.find(StringValue.of(text)).getValue();
            }
            case "spell" -> greeter.spell(StringValue.of(text), observer);
            case "join" -> sendLetters(text, greeter.join(observer));
            case "shout" -> sendLetters(text, greeter.shout(observer));
            default -> throw new IllegalArgumentException("unknown method " + method);
        }
        ended.get(TIMEOUT_MS, TimeUnit.MILLISECONDS);
        return String.join(",", replies);
    }

    private static void sendLetters(String text, StreamObserver<StringValue> requests) {
        for (String letter : text.split("")) {
            requests.onNext(StringValue.of(letter));
        }
        requests.onCompleted();
    }

    /** Returns the status of a failed call, which Dubbo may have wrapped in other exceptions. */
    private static String describe(Throwable error) {
        for (Throwable cause = error; cause != null; cause = cause.getCause()) {
            if (cause instanceof StatusRpcException failure) {
                return failure.getStatus().code + ": " + failure.getStatus().description;
            }
        }
        return error.toString();
    }
}
