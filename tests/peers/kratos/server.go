package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"github.com/go-kratos/kratos/v2"
	"github.com/go-kratos/kratos/v2/errors"
	"github.com/go-kratos/kratos/v2/metadata"
	metadatamiddleware "github.com/go-kratos/kratos/v2/middleware/metadata"
	kratosgrpc "github.com/go-kratos/kratos/v2/transport/grpc"
	kratoshttp "github.com/go-kratos/kratos/v2/transport/http"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
)

type handler func(ctx context.Context, request *dynamicpb.Message) (any, error)

// serve prints its gRPC and HTTP addresses on one line, and runs until standard input is closed.
func serve(api *schema) error {
	grpcListener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	httpListener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	app := kratos.New(kratos.Server(newGRPCServer(api, grpcListener), newHTTPServer(api, httpListener)))
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		_ = app.Stop()
	}()
	fmt.Println(grpcListener.Addr(), httpListener.Addr())
	return app.Run()
}

func newGRPCServer(api *schema, listener net.Listener) *kratosgrpc.Server {
	server := kratosgrpc.NewServer(
		kratosgrpc.Listener(listener),
		kratosgrpc.Address(listener.Addr().String()),
		kratosgrpc.Middleware(metadatamiddleware.Server()),
		// The default limit of one second would hide the caller's deadline.
		kratosgrpc.Timeout(0),
	)
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: string(api.service.FullName()),
		Methods: []grpc.MethodDesc{
			api.grpcMethod("Fail", api.fail),
			api.grpcMethod("Echo", echo),
			api.grpcMethod("Inspect", api.inspect),
		},
	}, nil)
	return server
}

func (s *schema) grpcMethod(name protoreflect.Name, handle handler) grpc.MethodDesc {
	method := s.service.Methods().ByName(name)
	info := &grpc.UnaryServerInfo{FullMethod: s.operation(method)}
	return grpc.MethodDesc{
		MethodName: string(name),
		Handler: func(_ any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
			request := dynamicpb.NewMessage(method.Input())
			if err := decode(request); err != nil {
				return nil, err
			}
			return intercept(ctx, request, info, func(ctx context.Context, _ any) (any, error) {
				return handle(ctx, request)
			})
		},
	}
}

// newHTTPServer serves only Fail, whose responses the tests compare with those of rpcfw.
func newHTTPServer(api *schema, listener net.Listener) *kratoshttp.Server {
	server := kratoshttp.NewServer(kratoshttp.Listener(listener), kratoshttp.Address(listener.Addr().String()))
	server.Route("/").POST("/v1/fail", func(ctx kratoshttp.Context) error {
		request := dynamicpb.NewMessage(api.service.Methods().ByName("Fail").Input())
		if err := ctx.Bind(request); err != nil {
			return err
		}
		_, err := api.fail(ctx, request)
		return err
	})
	return server
}

func (s *schema) fail(_ context.Context, request *dynamicpb.Message) (any, error) {
	reason := request.Get(fieldOf(request, "reason")).String()
	message := request.Get(fieldOf(request, "message")).String()
	values := map[string]string{}
	for key, value := range request.Get(fieldOf(request, "metadata")).Map().Range {
		values[key.String()] = value.String()
	}
	return nil, errors.New(s.statuses[reason], reason, message).WithMetadata(values)
}

func echo(_ context.Context, request *dynamicpb.Message) (any, error) {
	return request, nil
}

func (s *schema) inspect(ctx context.Context, _ *dynamicpb.Message) (any, error) {
	reply := dynamicpb.NewMessage(s.service.Methods().ByName("Inspect").Output())
	values := reply.Mutable(fieldOf(reply, "metadata")).Map()
	received, _ := metadata.FromServerContext(ctx)
	for key := range received {
		values.Set(protoreflect.ValueOfString(key).MapKey(), protoreflect.ValueOfString(received.Get(key)))
	}
	if deadline, ok := ctx.Deadline(); ok {
		reply.Set(fieldOf(reply, "remaining_s"), protoreflect.ValueOfFloat64(time.Until(deadline).Seconds()))
	}
	return reply, nil
}
