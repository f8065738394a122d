package peer;

import com.google.protobuf.StringValue;
import java.util.function.Consumer;
import org.apache.dubbo.common.stream.StreamObserver;

final class Observers {
    private Observers() {}

    /** Returns a stream observer that passes each event to a function. */
    static StreamObserver<StringValue> of(Consumer<String> next, Consumer<Throwable> failed, Runnable completed) {
        return new StreamObserver<>() {
            @Override
            public void onNext(StringValue message) {
                next.accept(message.getValue());
            }

            @Override
            public void onError(Throwable error) {
                failed.accept(error);
            }

            @Override
            public void onCompleted() {
                completed.run();
            }
        };
    }
}
