// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// class is a node class, as object_info describes it.
type class struct {
	name    string
	inputs  []input // the required ones first, in the class's order
	outputs []any   // type names; a list where an output is one of a list
	output  bool    // an output node
	custom  bool    // of a node pack: how it checks its inputs is not known here
	untyped bool    // it checks the types of its links itself, or may
	dynamic bool    // has inputs whose names depend on others' values
}

type input struct {
	name     string
	required bool
	kind     any            // the type's name, or nil with options
	config   jsontext.Value // [type, options]
	options  []any          // what the value is one of
	choice   bool           // it is one of options
	several  bool           // a list of options
	bounds   map[string]any // min, max
	file     bool           // the value names a file
	checks   string         // what the class, which checks that itself, calls it: image, video
	judged   bool           // by the class itself, in place of bounds and options
}

// judges tells the classes of ComfyUI's own that check an input themselves where its
// bounds or its list would be looked at. What node packs check is not known.
func judges(class, name string) bool {
	switch class {
	case "Load3D", "Load3DAdvanced", "CustomCombo":
		return true
	case "SelectModelDevice", "SelectCLIPDevice", "SelectVAEDevice":
		return name == "device"
	case "ModelAttentionBackend":
		return name == "attention"
	}
	return false
}

// fileInput says what a class of ComfyUI's own calls the file that an input names,
// where the class looks for it in place of the list. Other inputs say that they name
// a file by an option that ends in _upload.
func fileInput(class, name string) string {
	switch class + "." + name {
	case "LoadImage.image", "LoadImageMask.image", "LoadImageOutput.image":
		return "image"
	case "LoadLatent.latent":
		return "latent"
	case "LoadVideo.file":
		return "video"
	case "LoadAudio.audio":
		return "audio"
	}
	return ""
}

// dynamicType tells the types whose inputs are expanded when a prompt is run.
func dynamicType(kind any) bool {
	s, ok := kind.(string)
	return ok && strings.HasPrefix(s, "COMFY_") && strings.HasSuffix(s, "_V3")
}

func readClass(name string, info json.RawMessage) (*class, error) {
	v, err := jsonvalue.Compact(info)
	if err != nil {
		return nil, fmt.Errorf("object_info of %s: %w", name, err)
	}
	o, err := jsonvalue.ReadObject(v)
	if err != nil {
		return nil, fmt.Errorf("object_info of %s: %w", name, err)
	}
	c := &class{name: name}
	inputs, _ := o.Get("input")
	groups, err := jsonvalue.ReadObject(inputs)
	if err != nil {
		return nil, fmt.Errorf("object_info of %s: input: %w", name, err)
	}
	for _, group := range []string{"required", "optional"} {
		members, ok := groups.Get(group)
		if !ok || members.Kind() == 'n' {
			continue
		}
		named, err := jsonvalue.ReadObject(members)
		if err != nil {
			return nil, fmt.Errorf("object_info of %s: %s: %w", name, group, err)
		}
		for _, m := range named.Members() {
			in, err := readInput(name, m)
			if err != nil {
				return nil, fmt.Errorf("object_info of %s: input %s: %w", name, m.Name, err)
			}
			in.required = group == "required"
			c.dynamic = c.dynamic || dynamicType(in.kind)
			c.inputs = append(c.inputs, in)
		}
	}
	if outputs, ok := o.Get("output"); ok && outputs.Kind() == '[' {
		parsed, err := python.Parse(outputs)
		if err != nil {
			return nil, fmt.Errorf("object_info of %s: output: %w", name, err)
		}
		c.outputs, _ = parsed.([]any)
	}
	flag, _ := o.Get("output_node")
	c.output = flag.Kind() == 't'
	module, _ := o.Get("python_module")
	path, _ := jsonvalue.AsText(module)
	c.custom = strings.HasPrefix(path, "custom_nodes.")
	c.untyped = c.custom || name == "TripoConversionNode"
	for i := range c.inputs {
		c.inputs[i].judged = c.custom || judges(name, c.inputs[i].name)
	}
	return c, nil
}

func readInput(class string, m jsonvalue.Member) (in input, err error) {
	in = input{name: m.Name, checks: fileInput(class, m.Name)}
	in.file = in.checks != ""
	parts, err := jsonvalue.Elements(m.Value)
	if err != nil {
		return in, err
	}
	if len(parts) == 0 {
		return in, fmt.Errorf("no type")
	}
	options := &jsonvalue.Object{}
	if len(parts) > 1 && parts[1].Kind() == '{' {
		if options, err = jsonvalue.ReadObject(parts[1]); err != nil {
			return in, err
		}
	}
	in.config = jsonvalue.Array(parts[0], options.JSON())
	if in.kind, err = python.Parse(parts[0]); err != nil {
		return in, err
	}
	choices := jsontext.Value(nil)
	switch {
	case parts[0].Kind() == '[':
		choices = parts[0]
	case in.kind == "COMBO":
		choices, _ = options.Get("options")
	}
	if choices.Kind() == '[' {
		parsed, err := python.Parse(choices)
		if err != nil {
			return in, err
		}
		in.options, in.choice = parsed.([]any)
	}
	for _, bound := range []string{"min", "max"} {
		if v, ok := options.Get(bound); ok {
			parsed, err := python.Parse(v)
			if err != nil {
				return in, err
			}
			if in.bounds == nil {
				in.bounds = map[string]any{}
			}
			in.bounds[bound] = parsed
		}
	}
	for _, o := range options.Members() {
		switch {
		case strings.HasSuffix(o.Name, "_upload") && o.Value.Kind() == 't':
			in.file = true
		case o.Name == "multiselect":
			in.several = o.Value.Kind() == 't'
		case o.Name == "remote" && o.Value.Kind() == '{': // the list is fetched by the client
			in.choice = false
		}
	}
	return in, nil
}

// Catalogue caches the object_info of the live workers. It parses each class on first use, and drops
// the cache when the classes change.
type Catalogue struct {
	// Source returns the classes, and a channel that is closed when they change.
	Source func() (map[string]json.RawMessage, <-chan struct{})

	mu      sync.Mutex
	changed <-chan struct{}
	infos   map[string]json.RawMessage
	classes map[string]*class
	all     []byte // GET /object_info
}

func (c *Catalogue) refresh() {
	if c.changed != nil {
		select {
		case <-c.changed:
		default:
			return
		}
	}
	c.infos, c.changed = c.Source()
	c.classes = make(map[string]*class)
	c.all = nil
}

// class returns a node class. It returns nil if no worker has the class or its description is invalid.
func (c *Catalogue) class(name string) (*class, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.refresh()
	if k, ok := c.classes[name]; ok {
		return k, nil
	}
	info, ok := c.infos[name]
	if !ok {
		return nil, nil
	}
	k, err := readClass(name, info)
	c.classes[name] = k
	return k, err
}

// Info is GET /object_info/{class}: an object, empty for an unknown class.
func (c *Catalogue) Info(name string) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.refresh()
	o := &jsonvalue.Object{}
	if info, ok := c.infos[name]; ok {
		o.Set(name, info)
	}
	return o.JSON()
}

// All is GET /object_info.
func (c *Catalogue) All() []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.refresh()
	if c.all == nil {
		o := &jsonvalue.Object{}
		for _, name := range slices.Sorted(maps.Keys(c.infos)) {
			o.Set(name, c.infos[name])
		}
		c.all = o.JSON()
	}
	return c.all
}

// Choices returns the texts that an input's menu offers. It is empty for an unknown class or input.
func (c *Catalogue) Choices(className, inputName string) (choices []string) {
	k, err := c.class(className)
	if err != nil || k == nil {
		return nil
	}
	for _, in := range k.inputs {
		for _, option := range in.options {
			if choice, ok := option.(string); ok && in.name == inputName {
				choices = append(choices, choice)
			}
		}
	}
	return choices
}
