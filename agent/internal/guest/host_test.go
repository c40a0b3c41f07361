// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"go.uber.org/goleak"
)

const childArgument = "fake-guest-child"

func TestMain(m *testing.M) {
	if slices.Contains(os.Args, childArgument) {
		runFakeChild()
	}
	goleak.VerifyTestMain(m)
}

// message has the fields of all frames in these tests.
type message struct {
	Type, Scratch string
	GPU           GPU
	SecretFiles   []string `json:"secret_files"`
	Paths         map[string]string
	Code          Code
	ExitCode      int `json:"exit_code"`
	Output        []string
}

func readFrame(r io.Reader) (h header, text, payload []byte, err error) {
	if h, err = readHeader(r); err != nil {
		return h, nil, nil, err
	}
	body := make([]byte, h.jsonBytes+h.payloadBytes)
	_, err = io.ReadFull(r, body)
	return h, body[:h.jsonBytes], body[h.jsonBytes:], err
}

// runFakeChild passes the agent's control frames on to the client. The JSON of a client's frame is a command.
func runFakeChild() {
	for {
		h, text, payload, err := readFrame(os.Stdin)
		switch command := string(text); {
		case err != nil:
			os.Exit(0)
		case h.isControl:
			os.Stdout.Write(encodeFrame(command, []byte(strings.Join(os.Environ(), "\n"))))
		case command == "write":
			os.Stdout.Write(payload)
		case command == "exit":
			fmt.Fprintln(os.Stderr, strings.Repeat("\x01", 100_000)+"\nlast line")
			os.Exit(3)
		default:
			os.Stdout.Write(encodeFrame(command, payload))
		}
	}
}

type rig struct {
	*testing.T
	host        *Host
	dir         string
	isLoading   atomic.Bool
	jobs, pins  atomic.Int32
	gpuRequests chan struct{}
}

func (r *rig) Find(digests []string) map[string]string { return map[string]string{digests[0]: "/file"} }

func (r *rig) Release() { r.pins.Add(-1) }

func newRig(t *testing.T, command ...string) *rig {
	r := &rig{T: t, dir: filepath.Join(t.TempDir(), "scratch"), gpuRequests: make(chan struct{}, 16)}
	os.MkdirAll(filepath.Join(r.dir, "left-by-a-crash"), 0o700)
	r.host = NewHost(Config{
		NodeName: "attic", Command: command, Clients: []string{"den", "cellar"}, Dir: r.dir, SecretFiles: []string{"/key"},
		Log:         slog.New(slog.DiscardHandler),
		CheckDevice: func(device string) (*GPU, error) { return DescribeGPU(device, "rocm", "", "GPU-"+device), nil },
		CheckUnused: func(string) error {
			if r.isLoading.Load() {
				return &Error{Busy, "loading"}
			}
			return nil
		},
		NewFiles: func() Files { r.pins.Add(1); return r },
		BeginJob: func() func() { r.jobs.Add(1); return func() { r.jobs.Add(-1) } },
		FreeGPU:  func(context.Context) { r.gpuRequests <- struct{}{} },
	})
	t.Cleanup(func() {
		left, _ := os.ReadDir(r.dir)
		if len(left) > 0 || r.jobs.Load() != 0 || r.pins.Load() != 0 || r.host.Running() != nil {
			t.Errorf("the folders %v, %d jobs and %d pins remain", left, r.jobs.Load(), r.pins.Load())
		}
	})
	return r
}

func newRigWithChild(t *testing.T) *rig { return newRig(t, os.Args[0], childArgument) }

// peer is the client's end of a stream.
type peer struct {
	*testing.T
	input       *io.PipeWriter
	output      *io.PipeReader
	disconnect  func() // returns when Serve has
	greeting    message
	environment string
}

// tryOpen returns a stream whose greeting has been read, or the code of its refusal.
func (r *rig) tryOpen(client, device string) (*peer, Code) {
	ctx, cancel := context.WithCancel(context.Background())
	input, toAgent := io.Pipe()
	fromAgent, output := io.Pipe()
	ended := make(chan struct{})
	stream := Stream{
		Client: client, Device: device, Input: input, Output: output, Accept: func() error { return nil },
	}
	go func() {
		defer close(ended)
		output.CloseWithError(r.host.Serve(ctx, stream))
	}()
	p := &peer{T: r.T, input: toAgent, output: fromAgent}
	p.disconnect = func() { cancel(); fromAgent.Close(); <-ended }
	r.Cleanup(p.disconnect)
	_, text, environment, err := readFrame(fromAgent)
	if refusal, ok := errors.AsType[*Error](err); ok {
		return nil, refusal.Code
	}
	if err := errors.Join(err, json.Unmarshal(text, &p.greeting)); err != nil {
		r.Fatal(err)
	}
	p.environment = string(environment)
	return p, ""
}

func (r *rig) open(client, device string) *peer {
	r.Helper()
	p, code := r.tryOpen(client, device)
	if p == nil {
		r.Fatalf("%s is refused with %s", client, code)
	}
	return p
}

func (r *rig) expectRefusal(client, device string, want Code) {
	r.Helper()
	if _, code := r.tryOpen(client, device); code != want {
		r.Errorf("%q gets the code %q, want %s", client, code, want)
	}
}

func (p *peer) receive() (header, message) {
	p.Helper()
	var m message
	h, text, _, err := readFrame(p.output)
	if err := errors.Join(err, json.Unmarshal(text, &m)); err != nil {
		p.Fatal(err)
	}
	return h, m
}

// expectEcho also shows that the agent has handled the child's earlier frames.
func (p *peer) expectEcho(payload []byte) {
	p.Helper()
	go p.input.Write(encodeFrame("not JSON", payload))
	if _, text, got, err := readFrame(p.output); err != nil || string(text) != "not JSON" || !bytes.Equal(got, payload) {
		p.Fatalf("the echo is %q with %d bytes: %v", text, len(got), err)
	}
}

func (p *peer) haveChildWrite(data []byte) { p.input.Write(encodeFrame("write", data)) }

func (p *peer) expectClosed(want Code) message {
	p.Helper()
	h, m := p.receive()
	if rest, err := io.ReadAll(p.output); !h.isControl || m.Type != "closed" || m.Code != want || len(rest) > 0 || err != nil {
		p.Errorf("the stream ends with %+v, %q and %v, want %s", m, rest, err, want)
	}
	return m
}

func TestConsent(t *testing.T) {
	r := newRigWithChild(t)
	r.expectRefusal("stranger", "0", NotAllowed)
	r.expectRefusal("", "0", NotAllowed)
	newRig(t).expectRefusal("den", "0", NoComfyUI)
	newRig(t, filepath.Join(t.TempDir(), "missing")).expectRefusal("den", "0", NoComfyUI)
}

func TestEveryKindOfGPUIsDescribed(t *testing.T) {
	for _, kind := range []string{"cuda", "rocm", "xpu", "mps"} {
		if got := DescribeGPU("gpu:1", kind, "A", "gpu:1"); got == nil || *got != (GPU{Name: "gpu:1", Kind: kind, Model: "A"}) {
			t.Errorf("a GPU of kind %s without a UUID is %+v", kind, got)
		}
	}
	if got := DescribeGPU("cpu", "cpu", "A", "cpu"); got != nil {
		t.Errorf("a CPU is %+v", got)
	}
}

func TestLifeOfAChild(t *testing.T) {
	t.Setenv("DISTORCH_CONNECTION", "hush")
	t.Setenv("HF_TOKEN", "hush")
	t.Setenv("HARMLESS", "kept")
	r := newRigWithChild(t)
	p := r.open("den", "0")
	g := p.greeting
	if files, err := os.ReadDir(g.Scratch); err != nil || len(files) > 0 || g.Type != "host" || g.GPU.UUID != "GPU-0" || g.SecretFiles[0] != "/key" {
		t.Errorf("the greeting is %+v, and its folder has %v: %v", g, files, err)
	}
	if strings.Contains(p.environment, "hush") || !strings.Contains(p.environment, "HARMLESS=kept") {
		t.Errorf("the environment is %s", p.environment)
	}
	<-r.gpuRequests
	p.expectEcho(bytes.Repeat([]byte("0123456789"), copyBytes))
	p.haveChildWrite(encodeControlText(`{"type":"find","digests":["d"]}`))
	if _, m := p.receive(); m.Type != "paths" || m.Paths["d"] != "/file" {
		t.Errorf("find is answered with %+v", m)
	}
	for _, c := range []struct {
		isWorking, hasWorked bool
		jobs                 int32
	}{{true, true, 1}, {true, true, 1}, {false, true, 0}, {false, false, 0}, {true, true, 1}} {
		p.haveChildWrite(encodeControlText(fmt.Sprintf(`{"type":"usage","is_working":%v,"gpu_bytes":5}`, c.isWorking)))
		p.expectEcho(nil)
		if usage := r.host.TakeUsage("0"); r.jobs.Load() != c.jobs || usage.HasWorked != c.hasWorked {
			t.Errorf("%+v gives %d jobs and %+v", c, r.jobs.Load(), usage)
		}
	}
	<-r.gpuRequests
	p.input.Write(encodeFrame("exit", nil))
	if m := p.expectClosed(Exited); m.ExitCode != 3 || len(m.Output) > 0 {
		t.Errorf("the exit code is %d, with %d lines", m.ExitCode, len(m.Output))
	}
}

func TestInvalidFramesEndTheChild(t *testing.T) {
	r := newRigWithChild(t)
	for _, frame := range [][]byte{
		encodeControlText(`{"type":"paths"}`),
		header{jsonBytes: maxJSONBytes + 1}.encode(),
		encodeFrame("write", header{payloadBytes: maxPayloadBytes + 1}.encode()),
		encodeFrame("write", encodeControlText(`{"type":"closed"}`)),
	} {
		p := r.open("den", "0")
		p.input.Write(frame)
		p.expectClosed(Protocol)
	}
}

func TestEachGPUHasOneOwner(t *testing.T) {
	r := newRigWithChild(t)
	first, other := r.open("den", "0"), r.open("cellar", "1")
	r.expectRefusal("cellar", "0", Busy)
	first.expectEcho(nil)
	second := r.open("den", "0")
	first.expectClosed(Replaced)

	r.isLoading.Store(true)
	r.host.Stop(t.Context(), "0")
	if r.host.TakeUsage("0") != nil {
		t.Error("Stop has returned before the exit")
	}
	second.expectClosed(GPUNeeded)
	r.expectRefusal("den", "0", Busy)
	other.expectEcho(nil)
}

func TestPause(t *testing.T) {
	r := newRigWithChild(t)
	p := r.open("den", "0")
	r.host.SetPaused("1", true)
	p.expectEcho(nil)
	r.host.SetPaused("0", true)
	p.expectClosed(Paused)
	r.expectRefusal("den", "0", Paused)
	r.host.SetPaused("0", false)
	r.open("den", "0")
}

// The frame "closed" would otherwise become a part of the result.
func TestNothingFollowsAnIncompleteFrame(t *testing.T) {
	r := newRigWithChild(t)
	p := r.open("den", "0")
	part := encodeFrame("{}", make([]byte, 1000))[:100]
	p.haveChildWrite(part)
	io.ReadFull(p.output, make([]byte, len(part)))
	r.host.Stop(t.Context(), "0")
	if rest, err := io.ReadAll(p.output); len(rest) > 0 || err != nil {
		t.Errorf("%q and %v follow", rest, err)
	}
}

func TestClientThatDoesNotRead(t *testing.T) {
	r := newRigWithChild(t)
	p := r.open("den", "0")
	p.input.Write(encodeFrame("echo", make([]byte, 1<<20)))
	r.open("den", "0").disconnect()
	p.disconnect()
}
