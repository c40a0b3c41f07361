// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stepcache

import (
	"fmt"
	"unsafe"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
)

// Bindings maps the names of graph values to their current place in memory.
type Bindings map[string]engine.Binding

// Bind records that the values of a layout lie in a buffer.
func (b Bindings) Bind(l graph.Layout, buffer engine.Buffer) {
	for _, v := range l.Values {
		b[v.Name] = engine.Binding{Name: v.Name, Buffer: buffer, Offset: v.Place.Offset}
	}
}

// Uploader copies bytes into a new device buffer.
type Uploader interface {
	Upload(from []byte) (engine.Buffer, error)
}

// Constants holds the constants of one program on one device, by name. Unlike cache entries,
// they are never evicted.
type Constants map[string]engine.Buffer

// Get returns a constant of p. On first use it computes and uploads the constant.
func (c Constants) Get(p *graph.Program, name string, device Uploader) (engine.Buffer, error) {
	if b := c[name]; b != nil {
		return b, nil
	}
	values, err := p.Constant(name)
	if err != nil {
		return nil, err
	}
	b, err := device.Upload(unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(values))), 4*len(values)))
	if err != nil {
		return nil, fmt.Errorf("memory for constant %s: %w", name, err)
	}
	c[name] = b
	return b, nil
}

// Free releases all constants. No queued work may still read them.
func (c Constants) Free() {
	for _, b := range c {
		b.Free()
	}
	clear(c)
}
