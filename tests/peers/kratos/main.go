// Command peer is a Kratos server and client for tests/peers/test_kratos.py.
//
//	peer DESCRIPTORS serve
//	peer DESCRIPTORS call [FLAGS] METHOD REQUEST
//
// DESCRIPTORS is the descriptor set of protos/users.proto. Messages are dynamic, so the build needs no generator.
package main

import (
	"fmt"
	"os"

	"github.com/go-kratos/kratos/v2/log"
)

func main() {
	// Standard output is reserved for results.
	log.SetLogger(log.NewStdLogger(os.Stderr))
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 2 {
		return fmt.Errorf("usage: peer DESCRIPTORS serve|call ...")
	}
	api, err := loadSchema(args[0])
	if err != nil {
		return err
	}
	switch args[1] {
	case "serve":
		return serve(api)
	case "call":
		return call(api, args[2:])
	}
	return fmt.Errorf("unknown command %q", args[1])
}
