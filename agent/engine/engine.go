// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package engine defines the interface between the stage runtime and a compute backend. A session
// has one device, a compute queue, a copy queue and accounted memory, and it runs programs
// compiled from graphs.
//
// The stage runtime and the engines in the subfolders import this package. An engine never calls
// back, opens a socket or knows a model architecture. Nothing here imports the wire types, the
// store or placement. A Session owns its buffers, and each is freed once, by Free or Close.
package engine

import (
	"context"
	"errors"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// ErrLost is in the chain of every error of a session whose device is gone: a
// driver or a worker process that failed. Nothing more can be done with the
// session but to close it; Engine.Open may give a new one.
var ErrLost = errors.New("the device was lost")

// ErrRefused is in the chain of an error that a recorded graph or its inputs caused. The session
// stays usable, and no other device would do better.
var ErrRefused = errors.New("the recorded graph was refused")

// DeviceID names a device within its node: "cpu", "cuda:0".
type DeviceID string

// Device is what an engine offers.
type Device struct {
	ID      DeviceID
	UUID    string
	Model   string       // what the vendor calls it
	Memory  tensor.Bytes // total
	Threads int
	ISA     string
	Kind    string // "cpu", "cuda", "rocm", "xpu", "mps", "sim"
	// Unified says that the device computes in the host's memory: Buffer and
	// HostBuffer are of one account, and every buffer's Host is there.
	Unified bool
	// Shared says that the device's memory is a part of the host's RAM, though the
	// host does not see its buffers: what its account counts, the host's does too.
	Shared bool
	// Integrated reports that a GPU is a part of the processor. The firmware may still give it memory of its own.
	Integrated bool
	// Pages reports that the driver pages GPU memory to RAM instead of refusing an allocation, as on
	// Windows and WSL. Steps on an overfull GPU then take many times as long.
	Pages bool
	// AnyRows guarantees batch invariance: a row of a result is bit-identical however many rows are
	// computed at once. Other engines choose kernels by the number of rows.
	AnyRows bool
	// RecordingVersion is the newest format of recorded graphs that the device runs, or 0 for none.
	RecordingVersion int
	// RecordedClassSuffix is added to its numerics classes for recorded graphs, if it replaces some of
	// PyTorch's kernels.
	RecordedClassSuffix string
	// EmulatedDTypes has "bf16" and "f16" if the hardware multiplies them slowly or wrongly.
	EmulatedDTypes []string

	Simulated bool                      // made of host memory and rates from the configuration
	DTypes    []tensor.DType            // compute dtypes
	Class     func(tensor.DType) string `json:"-"` // numerics class of a compute dtype, "native/1/bf16"
}

// InRAM says whether the device has no memory but the host's.
func (d Device) InRAM() bool { return d.Unified || d.Shared }

// Engine opens sessions on devices.
type Engine interface {
	Devices(ctx context.Context) ([]Device, error)
	Open(ctx context.Context, id DeviceID) (Session, error)
}

// Event is a point on one of a session's queues; the zero Event has passed.
type Event uint64

// Buffer is memory of the device's account, or of the host's that the device
// copies from. Host returns its bytes where the host can see them (always, of a
// HostBuffer and on a Unified device), nil otherwise.
type Buffer interface {
	Bytes() tensor.Bytes
	Host() []byte
	Free()
}

// Weight is one tensor of a block as it is stored in a source buffer.
type Weight struct {
	Name   string // resolved, without the checkpoint's prefix
	DType  tensor.DType
	Shape  tensor.Shape
	Offset tensor.Bytes // in the source buffer, row-major little-endian
	// Scale multiplies every value in float32 before it is rounded to the
	// compute dtype; 0 is 1.
	Scale float32
	// InputScale divides the input of a layer before a fused kernel rounds it; 0 is 1.
	InputScale float32
	// Kept says that the weight lies in the destination already, as Pack would lay
	// it out; Pack leaves it so, and Offset means nothing.
	Kept bool
}

// Program is a compiled segment. It states what it needs before anything is
// allocated.
type Program interface {
	Segment() *graph.Segment
	// Scratch is the arena that one Run uses (liveness peak, 64-byte aligned).
	Scratch() tensor.Bytes
	// PackedBytes is the size of one block's weights in the engine's layout.
	PackedBytes() tensor.Bytes
}

// Placer is a Program that says where its packed weights lie, so that those of
// another program can be taken over.
type Placer interface {
	// Placed is where weight i, in the segment's order, lies in a packed block.
	// Equal shapes of programs of one session with one compute dtype have equal
	// bytes.
	Placed(i int) (offset, n tensor.Bytes)
}

// Binding gives one argument of a Run.
type Binding struct {
	Name   string // a segment input, constant or output; "" with Weights set binds the packed weights
	Buffer Buffer
	Offset tensor.Bytes
}

// Session is one open device: a compute queue and a copy queue. Each runs its
// work in the order in which it was issued; the two run beside each other, and
// work waits for the events in after, of either queue of this session. Work
// that comes after failed work fails with its error.
type Session interface {
	// Device is what was opened.
	Device() Device
	// Compile checks the segment against the op set and states its needs.
	Compile(ctx context.Context, s *graph.Segment) (Program, error)
	// Buffer takes n bytes from the device's account; ErrNoMemory names what
	// was asked, used and allowed.
	Buffer(n tensor.Bytes) (Buffer, error)
	// HostBuffer takes n bytes that host and device share (pinned where the
	// device copies from it), from the host's account.
	HostBuffer(n tensor.Bytes) (Buffer, error)
	// Pack lays the weights of one block out for the program, expanding stored
	// dtypes exactly: src holds weights as in the file, dst PackedBytes. Copy queue.
	// For a recorded segment, src may be dst if the weights have their packed form and offsets.
	Pack(p Program, dst Buffer, dstOffset tensor.Bytes, src Buffer, weights []Weight, after ...Event) Event
	// Fetch is Copy on the copy queue.
	Fetch(dst Buffer, dstOffset tensor.Bytes, src Buffer, srcOffset, n tensor.Bytes, after ...Event) Event
	// Copy moves bytes between buffers of any sessions of this engine; they have arrived
	// when its event has passed. It is in order with this session's work alone: the caller
	// waits for what other sessions do with these bytes before it, and for it before they
	// use or free them again. Compute queue.
	Copy(dst Buffer, dstOffset tensor.Bytes, src Buffer, srcOffset, n tensor.Bytes, after ...Event) Event
	// Run executes the program once on the compute queue. Weights is the packed
	// block, and bindings are device memory. scratch must hold the segment's arena. If it has fewer
	// than Scratch() bytes, the engine allocates its temporaries outside the account.
	Run(p Program, weights Buffer, weightsOffset tensor.Bytes, scratch Buffer, bindings []Binding, after ...Event) Event
	// Wait returns when the event has passed; every error surfaces here.
	Wait(ctx context.Context, e Event) error
	// Account says what is in use of the device and the peak since Open,
	// HostAccount the same of the host's memory.
	Account() (used, peak, limit tensor.Bytes)
	HostAccount() (used, peak, limit tensor.Bytes)
	Close() error
}

// SimulatedOverhead is the most memory of a simulated device that its kernels use beside a segment's
// values. Plans reserve it, because the coordinator does not know the kernels.
const SimulatedOverhead = tensor.MiB
