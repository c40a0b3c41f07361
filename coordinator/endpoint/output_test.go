// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// outputBytes is the size of the output of stages.forward.
const outputBytes = 1024

// placeBytes writes bytes of an output as the transport does.
func placeBytes(out *output, imm transport.Immediate, offset int, data []byte) error {
	return out.Place(imm, uint64(offset), len(data), func(dst []byte) error { copy(dst, data); return nil })
}

// newSpooled returns an endpoint that keeps at most the given number of outputs in memory.
func newSpooled(t *testing.T, dir string, outputs int64) (*Server, *stages) {
	store, err := spool.Open(dir, 4*outputs*outputBytes)
	if err != nil {
		t.Fatal(err)
	}
	return newStages(t, func(c *Config) { c.Results = store })
}

func requireOutput(t *testing.T, a *Answer, want []byte) {
	t.Helper()
	if got, err := io.ReadAll(a.Output()); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the output has %d bytes that differ from the %d expected; error %v", len(got), len(want), err)
	}
}

func requireUsage(t *testing.T, s *Server, want spool.Usage) {
	t.Helper()
	synctest.Wait()
	if got := s.Results().Usage(); got != want {
		t.Fatalf("results use %+v, want %+v", got, want)
	}
}

func TestUnreadOutputsStayWithinBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 2)
		var answers []*Answer
		var inputs [][]byte
		for step := range uint32(7) { // more than the plan has slots
			f := w.forward(s, "r", step)
			f.Tensors[0].Data[0] = byte(step)
			answers, inputs = append(answers, must(t, s, f)), append(inputs, f.Tensors[0].Data)
		}
		requireUsage(t, s, spool.Usage{Memory: 2 * outputBytes, Disk: 5 * outputBytes})
		for i, a := range answers {
			requireOutput(t, a, inputs[i])
			a.Close()
		}
		requireUsage(t, s, spool.Usage{})
	})
}

func TestFailoverDuringOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 0)
		wrong := bytes.Repeat([]byte{0xee}, outputBytes/2)
		var late func() error
		w.deliver = func(out *output, imm transport.Immediate, data []byte) {
			if late == nil {
				late = func() error { return placeBytes(out, imm, 0, wrong) }
				placeBytes(out, imm, 0, wrong)
				w.kill("b")
				w.place(planOf(2, "native/1/f32", "a", "c"), "")
				return
			}
			placeBytes(out, imm, 0, data)
			if err := late(); !errors.Is(err, transport.ErrAborted) {
				t.Errorf("a late chunk of the first attempt: %v", err)
			}
			out.arrived(imm.Sequence)
		}
		f := w.forward(s, "r", 0)
		a := must(t, s, f)
		requireOutput(t, a, f.Tensors[0].Data)
		if a.Attempts != 2 {
			t.Errorf("%d attempts, want 2", a.Attempts)
		}
		a.Close()
		requireUsage(t, s, spool.Usage{})
	})
}

func TestChunkOfDroppedAttemptIsNoDiskError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 0)
		retried, placed := make(chan struct{}), make(chan error, 1)
		isFirst := true
		w.deliver = func(out *output, imm transport.Immediate, data []byte) {
			if isFirst { // its only chunk stalls until the retry has begun
				isFirst = false
				go func() { placed <- out.Place(imm, 0, len(data), func([]byte) error { <-retried; return nil }) }()
				return
			}
			time.Sleep(time.Millisecond) // the first attempt's file is deleted
			close(retried)
			if err := <-placed; !errors.Is(err, transport.ErrAborted) {
				t.Errorf("the chunk of the dropped attempt: %v", err)
			}
			time.Sleep(time.Millisecond)
			placeBytes(out, imm, 0, data)
			out.arrived(imm.Sequence)
		}
		f := w.forward(s, "r", 0)
		a, err := s.Ask(t.Context(), f)
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()
		requireOutput(t, a, f.Tensors[0].Data)
	})
}

func TestCancelDuringOutputFreesBuffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 0)
		ctx, cancel := context.WithCancel(t.Context())
		w.deliver = func(out *output, imm transport.Immediate, data []byte) {
			placeBytes(out, imm, 0, data[:8])
			cancel()
		}
		if _, err := s.Ask(ctx, w.forward(s, "r", 0)); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		requireUsage(t, s, spool.Usage{})
	})
}

func TestArrivingBytesAreProgress(t *testing.T) {
	for name, isStuck := range map[string]bool{"slow": false, "stuck": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, w := newSpooled(t, t.TempDir(), 1)
				w.deliver = func(out *output, imm transport.Immediate, data []byte) {
					for at := 0; at < len(data); at += 128 {
						if placeBytes(out, imm, at, data[at:at+128]); isStuck && at > 0 && imm.Sequence == 1 && imm.Slot == 0 {
							return
						}
						time.Sleep(minStallTimeout / 3)
					}
					out.arrived(imm.Sequence)
				}
				f, hasAdvanced := w.forward(s, "r", 0), false
				f.OnProgress = func() { hasAdvanced = true }
				a, err := s.Ask(t.Context(), f)
				if err != nil || !hasAdvanced {
					t.Fatalf("error %v, progress reported: %v", err, hasAdvanced)
				}
				defer a.Close()
				requireOutput(t, a, f.Tensors[0].Data)
				if (a.Attempts > 1) != isStuck || (len(w.underSuspicion) > 0) != isStuck {
					t.Errorf("%d attempts, reported nodes %v", a.Attempts, w.underSuspicion)
				}
			})
		})
	}
}

func TestDiskErrorEndsForward(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "results")
		s, w := newSpooled(t, dir, 0)
		if err := os.WriteFile(dir, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := s.Ask(t.Context(), w.forward(s, "r", 0))
		if _, ok := errors.AsType[*spool.DiskError](err); !ok || !strings.Contains(err.Error(), dir) {
			t.Errorf("got %v, want an error that names the folder", err)
		}
		if w.writes != 1 || len(w.underSuspicion) > 0 {
			t.Errorf("%d attempts, reported nodes %v", w.writes, w.underSuspicion)
		}
	})
}

// chunkRecorder is the server's side of EndpointStream.Forward.
type chunkRecorder struct {
	grpc.ServerStream
	ctx    context.Context
	chunks []*pb.ForwardChunk
}

func (r *chunkRecorder) Context() context.Context { return r.ctx }

func (r *chunkRecorder) Send(c *pb.ForwardChunk) error {
	r.chunks = append(r.chunks, proto.CloneOf(c))
	return nil
}

// replay returns a function that yields the chunks, and then end.
func replay(chunks []*pb.ForwardChunk, end error) func() (*pb.ForwardChunk, error) {
	return func() (c *pb.ForwardChunk, _ error) {
		if len(chunks) == 0 {
			return nil, end
		}
		c, chunks = chunks[0], chunks[1:]
		return c, nil
	}
}

func TestStreamedOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w := newSpooled(t, t.TempDir(), 0)
		f := w.forward(s, "r", 0)
		run, err := s.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "d", Name: "r", Dims: f.Dims})
		if err != nil {
			t.Fatal(err)
		}
		req, want := &pb.ForwardRequest{Run: run.Run, Conditioning: f.Conditioning, Tensors: f.Tensors}, f.Tensors[0].Data
		if res, err := s.Forward(t.Context(), req); err != nil || !bytes.Equal(res.Out.Data, want) {
			t.Fatalf("the unary call does not return an output that is on disk: %v", err)
		}
		sent := &chunkRecorder{ctx: t.Context()}
		if err := s.StreamService().Forward(req, sent); err != nil {
			t.Fatal(err)
		}
		res, a, err := ReceiveStream(replay(sent.chunks, io.EOF), s.Results())
		if err != nil || !slices.Equal(res.Out.Shape, f.Tensors[0].Shape) {
			t.Fatalf("response %v, error %v", res, err)
		}
		requireOutput(t, a, want)
		a.Close()
		for name, recv := range map[string]func() (*pb.ForwardChunk, error){
			"short":         replay([]*pb.ForwardChunk{sent.chunks[0], {Data: want[:8]}}, io.EOF),
			"long":          replay(append(slices.Clone(sent.chunks), &pb.ForwardChunk{Data: want[:8]}), io.EOF),
			"cut":           replay(sent.chunks, io.ErrUnexpectedEOF),
			"no first part": replay(sent.chunks[1:], io.EOF),
		} {
			if _, _, err := ReceiveStream(recv, s.Results()); err == nil {
				t.Errorf("%s: the stream was accepted", name)
			}
		}
		requireUsage(t, s, spool.Usage{})
	})
}
