package peer;

import com.google.protobuf.StringValue;
import org.apache.dubbo.common.stream.StreamObserver;
import org.apache.dubbo.rpc.TriRpcStatus;

/** Greets with a title, by which a test recognizes the provider. */
public final class JavaGreeter implements Greeter {
    private final String title;

    JavaGreeter(String title) {
        this.title = title;
    }

    @Override
    public StringValue hello(StringValue name) {
        return StringValue.of(title + " greets " + name.getValue());
    }

    @Override
    public StringValue find(StringValue name) {
        throw TriRpcStatus.NOT_FOUND.withDescription("no user " + name.getValue()).asException();
    }

    @Override
    public void spell(StringValue name, StreamObserver<StringValue> letters) {
        for (String letter : name.getValue().split("")) {
            letters.onNext(StringValue.of(letter));
        }
        letters.onCompleted();
    }

    @Override
    public StreamObserver<StringValue> join(StreamObserver<StringValue> name) {
        StringBuilder letters = new StringBuilder();
        return Observers.of(letters::append, name::onError, () -> {
            name.onNext(StringValue.of(letters.toString()));
            name.onCompleted();
        });
    }

    @Override
    public StreamObserver<StringValue> shout(StreamObserver<StringValue> replies) {
        return Observers.of(
                text -> replies.onNext(StringValue.of(text.toUpperCase())), replies::onError, replies::onCompleted);
    }
}
