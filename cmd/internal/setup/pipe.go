// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// ServePipe answers the node pack's JSON lines until in or ctx ends. The first line describes ComfyUI, and gets no reply.
func ServePipe(ctx context.Context, o Options, in io.Reader, out io.Writer) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	next := readLines(ctx, in)
	line, err := next()
	if err != nil {
		return ignoreEOF(err)
	}
	var comfyUI ComfyUI
	if err := json.Unmarshal([]byte(line), &comfyUI); err != nil || comfyUI.Python == "" {
		return errors.New(`--pipe: the first line must be a JSON object with the path of ComfyUI's "python"; omit --pipe to use a browser`)
	}
	session, err := Open(ctx, o, &comfyUI)
	if err != nil {
		return err
	}
	defer session.Close()
	for {
		if line, err = next(); err != nil {
			return ignoreEOF(err)
		}
		var request Request
		var reply Reply
		if json.Unmarshal([]byte(line), &request) == nil {
			reply = session.Handle(request)
		} else {
			reply = session.Handle(Request{})
			reply.Error = `a request must be a JSON object with the strings "action" and "value"`
		}
		reply.DataDir = o.Config.DataDir
		if err := json.NewEncoder(out).Encode(reply); err != nil {
			return err
		}
	}
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return fmt.Errorf("--pipe: read a line of at most %d bytes: %w", maxMessageBytes, err)
}

// readLines returns a function that waits for the next line. It returns io.EOF when in or ctx has ended.
func readLines(ctx context.Context, in io.Reader) func() (string, error) {
	scanner := bufio.NewScanner(in)
	scanner.Buffer(nil, maxMessageBytes)
	return func() (string, error) {
		scanned := make(chan bool, 1)
		go func() { scanned <- scanner.Scan() }()
		select {
		case hasLine := <-scanned:
			if hasLine || scanner.Err() != nil {
				return scanner.Text(), scanner.Err()
			}
		case <-ctx.Done():
		}
		return "", io.EOF
	}
}
