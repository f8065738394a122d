package peer;

/** A service that only rpcfw provides. */
public interface PythonGreeter extends Greeter {}
