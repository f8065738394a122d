package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/go-kratos/kratos/v2/errors"
	"github.com/go-kratos/kratos/v2/metadata"
	"github.com/go-kratos/kratos/v2/middleware"
	jwtmiddleware "github.com/go-kratos/kratos/v2/middleware/auth/jwt"
	metadatamiddleware "github.com/go-kratos/kratos/v2/middleware/metadata"
	kratosgrpc "github.com/go-kratos/kratos/v2/transport/grpc"
	kratoshttp "github.com/go-kratos/kratos/v2/transport/http"
	"github.com/go-kratos/kratos/v2/transport/http/binding"
	"github.com/golang-jwt/jwt/v5"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
)

type callOptions struct {
	address     string
	route       string
	contentType string
	timeout     time.Duration
	metadata    metadata.Metadata
	secret      string
	claims      jwt.MapClaims
}

// outcome is the result of a call, as a Kratos program sees it.
type outcome struct {
	Reply      json.RawMessage   `json:"reply"`
	Status     int               `json:"status"`
	Reason     string            `json:"reason"`
	Message    string            `json:"message"`
	Metadata   map[string]string `json:"metadata"`
	Predicates []string          `json:"predicates"`
}

// call makes one call with Kratos' gRPC or HTTP client, and prints its outcome as JSON.
func call(api *schema, args []string) error {
	options, args := parseFlags(args)
	if len(args) != 2 {
		return fmt.Errorf("expected METHOD and REQUEST, got %q", args)
	}
	method := api.service.Methods().ByName(protoreflect.Name(args[0]))
	if method == nil {
		return fmt.Errorf("unknown method %q", args[0])
	}
	request := dynamicpb.NewMessage(method.Input())
	if err := protojson.Unmarshal([]byte(args[1]), request); err != nil {
		return err
	}
	reply := dynamicpb.NewMessage(method.Output())
	ctx := metadata.NewClientContext(context.Background(), options.metadata)

	var err error
	if options.route == "" {
		err = callGRPC(ctx, options, api.operation(method), request, reply)
	} else {
		err = callHTTP(ctx, options, request, reply)
	}
	return json.NewEncoder(os.Stdout).Encode(outcomeOf(api, reply, err))
}

func parseFlags(args []string) (callOptions, []string) {
	var options callOptions
	flags := flag.NewFlagSet("call", flag.ExitOnError)
	flags.StringVar(&options.address, "address", "", "the server's host and port")
	flags.StringVar(&options.route, "route", "", `an HTTP route, such as "GET /v1/users/{id}"; without it, the call uses gRPC`)
	flags.StringVar(&options.contentType, "content-type", "application/json", "the encoding of an HTTP request")
	flags.DurationVar(&options.timeout, "timeout", time.Minute, "the client's timeout")
	flags.Func("metadata", "a JSON object with a list of values for each key", func(text string) error {
		return json.Unmarshal([]byte(text), &options.metadata)
	})
	flags.StringVar(&options.secret, "secret", "", "the key for Kratos' JWT middleware")
	flags.Func("claims", "a JSON object that replaces Kratos' default claims", func(text string) error {
		return json.Unmarshal([]byte(text), &options.claims)
	})
	_ = flags.Parse(args) // exits on an error
	return options, flags.Args()
}

func (o callOptions) middleware() []middleware.Middleware {
	chain := []middleware.Middleware{metadatamiddleware.Client()}
	if o.secret == "" {
		return chain
	}
	key := func(*jwt.Token) (any, error) { return []byte(o.secret), nil }
	if o.claims == nil {
		return append(chain, jwtmiddleware.Client(key))
	}
	claims := jwtmiddleware.WithClaims(func() jwt.Claims { return o.claims })
	return append(chain, jwtmiddleware.Client(key, claims))
}

func callGRPC(ctx context.Context, options callOptions, operation string, request, reply *dynamicpb.Message) error {
	connection, err := kratosgrpc.DialInsecure(ctx,
		kratosgrpc.WithEndpoint(options.address),
		kratosgrpc.WithTimeout(options.timeout),
		kratosgrpc.WithMiddleware(options.middleware()...),
	)
	if err != nil {
		return err
	}
	defer connection.Close()
	return connection.Invoke(ctx, operation, request, reply)
}

func callHTTP(ctx context.Context, options callOptions, request, reply *dynamicpb.Message) error {
	client, err := kratoshttp.NewClient(ctx,
		kratoshttp.WithEndpoint(options.address),
		kratoshttp.WithTimeout(options.timeout),
		kratoshttp.WithMiddleware(options.middleware()...),
	)
	if err != nil {
		return err
	}
	defer client.Close()
	verb, template, _ := strings.Cut(options.route, " ")
	if verb != "GET" {
		return client.Invoke(ctx, verb, template, request, reply, kratoshttp.ContentType(options.contentType))
	}
	if err := useGeneratedMask(request); err != nil {
		return err
	}
	return client.Invoke(ctx, verb, binding.EncodeURL(template, request, true), nil, reply)
}

// useGeneratedMask replaces a dynamic read_mask, because Kratos only puts the generated type into a query.
func useGeneratedMask(request *dynamicpb.Message) error {
	field := fieldOf(request, "read_mask")
	if field == nil || !request.Has(field) {
		return nil
	}
	data, err := proto.Marshal(request.Get(field).Message().Interface())
	if err != nil {
		return err
	}
	mask := &fieldmaskpb.FieldMask{}
	request.Set(field, protoreflect.ValueOfMessage(mask.ProtoReflect()))
	return proto.Unmarshal(data, mask)
}

func outcomeOf(api *schema, reply *dynamicpb.Message, err error) outcome {
	if err == nil {
		return outcome{Status: 200, Reply: json.RawMessage(protojson.Format(reply))}
	}
	failure := errors.FromError(err)
	return outcome{
		Status:     int(failure.Code),
		Reason:     failure.Reason,
		Message:    failure.Message,
		Metadata:   failure.Metadata,
		Predicates: api.matchingReasons(err),
	}
}
