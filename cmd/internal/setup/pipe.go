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
			reply.Error = `a request must be a JSON object of at most 1 MiB, with the strings "action" and "value"`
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
	return fmt.Errorf("--pipe: read a line: %w", err)
}

// readLines returns a function that waits for the next line. It returns io.EOF when in or ctx has ended.
func readLines(ctx context.Context, in io.Reader) func() (string, error) {
	reader := bufio.NewReaderSize(in, maxMessageBytes)
	type result struct {
		line string
		err  error
	}
	return func() (string, error) {
		read := make(chan result, 1)
		go func() {
			line, err := readLine(reader)
			read <- result{line, err}
		}()
		select {
		case r := <-read:
			return r.line, r.err
		case <-ctx.Done():
			return "", io.EOF
		}
	}
}

// readLine returns "" for a line that exceeds the reader's buffer. That is invalid JSON, so the sender gets an error
// and the manager keeps its node running.
func readLine(reader *bufio.Reader) (string, error) {
	line, isTooLong, err := reader.ReadLine()
	if !isTooLong {
		return string(line), err
	}
	for isTooLong && err == nil {
		_, isTooLong, err = reader.ReadLine()
	}
	return "", err
}
