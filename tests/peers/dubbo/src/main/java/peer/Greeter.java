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
}
