package peer;

import com.google.protobuf.StringValue;
import org.apache.dubbo.common.stream.StreamObserver;

/** The four kinds of call. The interface is handwritten, so that the build needs no protoc. */
public interface Greeter {
    StringValue hello(StringValue name);

    /** Always fails with NOT_FOUND. */
    StringValue find(StringValue name);

    /** Returns the letters of a name as a stream. */
    void spell(StringValue name, StreamObserver<StringValue> letters);

    /** Returns one message with all the letters. */
    StreamObserver<StringValue> join(StreamObserver<StringValue> name);

    /** Answers each message with the same text in uppercase. */
    StreamObserver<StringValue> shout(StreamObserver<StringValue> replies);

    // A provider only finds a method by its exact name in the .proto file. The consumer uses the names above.

    default StringValue Hello(StringValue name) {
        return hello(name);
    }

    default StringValue Find(StringValue name) {
        return find(name);
    }

    default void Spell(StringValue name, StreamObserver<StringValue> letters) {
        spell(name, letters);
    }

    default StreamObserver<StringValue> Join(StreamObserver<StringValue> name) {
        return join(name);
    }

    default StreamObserver<StringValue> Shout(StreamObserver<StringValue> replies) {
        return shout(replies);
    }
}
