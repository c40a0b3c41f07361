// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pytorch runs the Python side of a comparison, and creates simulated GPUs.
//
// The benchmarks import it.
package pytorch

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"time"
)

// Process is a Python program, such as bench/torch_block.py, that answers each line of JSON with another.
type Process struct {
	cmd     *exec.Cmd
	in      io.WriteCloser
	out     *bufio.Scanner
	Version string `json:"torch"`
	CPU     string `json:"cpu"`
}

// WithThreads makes PyTorch compute on n threads that sleep when they are idle.
func WithThreads(cmd *exec.Cmd, n int) *exec.Cmd {
	cmd.Env = append(os.Environ(), "OMP_WAIT_POLICY=passive", "GOMP_SPINCOUNT=0", "KMP_BLOCKTIME=0", "OMP_NUM_THREADS="+strconv.Itoa(n), "MKL_NUM_THREADS="+strconv.Itoa(n))
	return cmd
}

// Start starts the process and reads its first line.
func Start(cmd *exec.Cmd) (*Process, error) {
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		return nil, fmt.Errorf("start PyTorch: %w", err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return nil, fmt.Errorf("start PyTorch: %w", err)
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start PyTorch: %w; `make bench-venv` installs it, -python names another", err)
	}
	t := &Process{cmd: cmd, in: in, out: bufio.NewScanner(out)}
	if err := t.answer(t); err != nil {
		return nil, errors.Join(fmt.Errorf("start PyTorch: %w", err), t.Close())
	}
	return t, nil
}

func (t *Process) answer(into any) error {
	if !t.out.Scan() {
		if err := t.out.Err(); err != nil {
			return err
		}
		return io.ErrUnexpectedEOF
	}
	var failed struct {
		Error string `json:"error"`
	}
	if err := json.Unmarshal(t.out.Bytes(), &failed); err != nil {
		return fmt.Errorf("answer %q: %w", t.out.Text(), err)
	}
	if failed.Error != "" {
		return errors.New(failed.Error)
	}
	if into == nil {
		return nil
	}
	return json.Unmarshal(t.out.Bytes(), into)
}

// Ask sends a request, and decodes the answer unless into is nil.
func (t *Process) Ask(request map[string]any, into any) error {
	line, err := json.Marshal(request)
	if err == nil {
		_, err = t.in.Write(append(line, '\n'))
	}
	if err == nil {
		err = t.answer(into)
	}
	if err != nil {
		return fmt.Errorf("PyTorch, %v: %w", request["op"], err)
	}
	return nil
}

// Forward runs one forward, and returns the duration that the process measured.
func (t *Process) Forward(context.Context) (time.Duration, error) {
	var got struct {
		Seconds []float64 `json:"seconds"`
	}
	if err := t.Ask(map[string]any{"op": "run", "times": 1}, &got); err != nil {
		return 0, err
	}
	if len(got.Seconds) != 1 {
		return 0, fmt.Errorf("PyTorch measured %d times, not once", len(got.Seconds))
	}
	return time.Duration(got.Seconds[0] * float64(time.Second)), nil
}

// Close ends the process and waits for it.
func (t *Process) Close() error {
	_ = t.in.Close() // ends its loop
	return t.cmd.Wait()
}
