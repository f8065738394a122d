package main

import (
	"os"

	"github.com/go-kratos/kratos/v2/errors"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
)

// schema replaces the code that Kratos' generators would write for users.proto.
type schema struct {
	service protoreflect.ServiceDescriptor
	// statuses maps each reason of the enum to its HTTP status.
	statuses map[string]int
}

func loadSchema(path string) (*schema, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	var set descriptorpb.FileDescriptorSet
	if err := proto.Unmarshal(data, &set); err != nil {
		return nil, err
	}
	files, err := protodesc.NewFiles(&set)
	if err != nil {
		return nil, err
	}
	file, err := files.FindFileByPath("users.proto")
	if err != nil {
		return nil, err
	}
	return &schema{
		service:  file.Services().ByName("Users"),
		statuses: statusesOf(file.Enums().ByName("ErrorReason")),
	}, nil
}

func statusesOf(enum protoreflect.EnumDescriptor) map[string]int {
	statuses := map[string]int{}
	for index := range enum.Values().Len() {
		value := enum.Values().Get(index)
		status := proto.GetExtension(value.Options(), errors.E_Code).(int32)
		if status == 0 {
			status = proto.GetExtension(enum.Options(), errors.E_DefaultCode).(int32)
		}
		statuses[string(value.Name())] = int(status)
	}
	return statuses
}

// matchingReasons returns the reasons whose predicate holds for an error. Kratos compares the reason and the status.
func (s *schema) matchingReasons(err error) []string {
	matching := []string{}
	for reason, status := range s.statuses {
		if errors.Is(errors.FromError(err), errors.New(status, reason, "")) {
			matching = append(matching, reason)
		}
	}
	return matching
}

// operation returns the full name of a method, such as "/users.Users/Echo".
func (s *schema) operation(method protoreflect.MethodDescriptor) string {
	return "/" + string(s.service.FullName()) + "/" + string(method.Name())
}

func fieldOf(message protoreflect.Message, name protoreflect.Name) protoreflect.FieldDescriptor {
	return message.Descriptor().Fields().ByName(name)
}
