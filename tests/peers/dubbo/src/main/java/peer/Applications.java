package peer;

import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;

final class Applications {
    private Applications() {}

    /** Returns an application that uses a registry and opens no QoS port. It has not been started. */
    static DubboBootstrap create(String name, String registryUrl) {
        ApplicationConfig application = new ApplicationConfig(name);
        application.setQosEnable(false);
        return DubboBootstrap.getInstance().application(application).registry(new RegistryConfig(registryUrl));
    }
}
