package peer;

import java.io.IOException;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;

/** {@code Provider REGISTRY_URL} registers several greeters, prints "ready", and serves until its input ends. */
public final class Provider {
    public static void main(String[] arguments) throws IOException {
        ServiceConfig<Greeter> versioned = service("Java 2.0.0");
        versioned.setVersion("2.0.0");

        ServiceConfig<Greeter> guarded = inGroup("guarded");
        guarded.setToken(true);

        DubboBootstrap application = Applications.create("java-provider", arguments[0]);
        application.protocol(new ProtocolConfig("tri", -1));
        application.service(service("Java"));
        application.service(versioned);
        application.service(guarded);
        application.service(inGroup("eu"));
        application.service(inGroup("mixed"));
        application.start();

        System.out.println("ready");
        System.in.readAllBytes();
        Runtime.getRuntime().halt(0);
    }

    private static ServiceConfig<Greeter> inGroup(String group) {
        ServiceConfig<Greeter> service = service("Java " + group);
        service.setGroup(group);
        return service;
    }

    private static ServiceConfig<Greeter> service(String title) {
        ServiceConfig<Greeter> service = new ServiceConfig<>();
        service.setInterface(Greeter.class);
        service.setRef(new JavaGreeter(title));
        service.setWarmup(0); // otherwise, a Java consumer sends few calls to a new provider
        return service;
    }
}
