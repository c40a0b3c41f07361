// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

// OpSet is the version of the set of operations and of their meaning. Stored graphs name the one that they
// need. A new one raises protocol.Version. Each version added:
//
//	1  The initial operations.
//	2  Attention masks. Dimensions of 0, and therefore empty values.
//	3  Integer multiplication of int8 weights (Step.Int8). LoRA files are read as
//	   ComfyUI of 2026 reads them, and every machine that runs a model with a LoRA
//	   must know these formats and rules.
//	4  The operations take, gelu, tanh, sigmoid and relu. Literal, Numbers and Causal
//	   constants. Broadcasting of the second operand of add and mul. Centred, scaled
//	   and negative positions. Differences in shapes. Outputs of a split that are
//	   always empty. Attrs.Plus1 and Attrs.Halves. A scale Factor that float32
//	   cannot represent. Value.PerStep and Dim.Default.
//	5  "{i+N}" in the names of weights and taps. More than 16 runs of blocks.
//	6  LoRAs may patch convolution kernels, tables and the biases of norms. A LoRA
//	   tensor that does not fit is skipped, and the rest of its layer still applies.
//	7  The operations state_encode and state_decode. A graph that has them may use a
//	   weight in several nodes, and may name a range of a weight's rows (see RowsOf).
//	8  Caches, which blocks keep between forwards (Run.Caches). A Positions.Step above 4096.
//	   The operations conv3x3 and pack_rgb.
const OpSet = 8

// Op names an operation. Every operation computes in float32, except that the numerics class (the kind of
// device, dtype and kernels) defines the arithmetic of linear and attention. The result is rounded once,
// to the kind of the output value. There is no other rounding unless the operation's comment describes it.
type Op string

// The operations. B, S, H and d are the batch size, sequence length, number of heads and head size. "..."
// stands for any leading dimensions. A value with an extent of 0 is empty. A Step whose outputs are all
// empty is a view. The only empty value that a Step reads is an attention's mask.
const (
	// OpCast rounds or widens In[0] to the kind of Out[0].
	OpCast Op = "cast"
	// OpScale is Factor·x. For float32 values the product is computed in float64 and rounded once, so that
	// a Factor of 0.001 equals a division by 1000.
	OpScale Op = "scale"
	// OpTimestepEmbedding: In v [B] of any kind, f [n] f32 → f32 [B, 2n]:
	// cos(v·f_k) in 0..n-1, sin(v·f_k) in n..2n-1; v·f_k is rounded to f32.
	OpTimestepEmbedding Op = "timestep_embedding"
	// OpPatchify: x [B,C,h,w] → [B, ceil(h/p)·ceil(w/q), C·p·q] with Patch
	// (p,q): token = row·W'+column, feature = (c·p + py)·q + px. h and w are
	// padded at the bottom and right, circularly (with the first rows and columns).
	OpPatchify Op = "patchify"
	// OpUnpatchify is the inverse of patchify, cropped to the h and w of Out[0].
	OpUnpatchify Op = "unpatchify"
	// OpLinear: x [...,K], Weights W [N,K] and optionally b [N] → [...,N], x·Wᵀ + b.
	OpLinear Op = "linear"
	// OpLowRank is the first half of a low-rank update (LoRA) of a linear: x [...,K], strength [L] f32,
	// Weights down [R,K] → t [...,R] or [...,R+L]. Row j of down belongs to strength l(j): the first
	// Ranks[0] rows to strength 0, the next Ranks[1] to strength 1, and so on. The ranks add up to R. t_j
	// is strength_l(j) · Σ_k x_k·down_jk, computed in f32 and rounded once. If t has R+L columns, t_(R+l)
	// is strength_l, which scales an update of the bias.
	OpLowRank Op = "low_rank"
	// OpLowRankAdd is the second half: y [...,N], t [...,R], Weights up [M,R] → [...,N]. For m < M, column
	// First+m of the result is y_(First+m) + Σ_j t_j·up_mj. The other columns are copied from y. The sum
	// is accumulated in f32, y is added last, and the result is rounded once.
	OpLowRankAdd Op = "low_rank_add"
	// OpAdd is a + b. b is broadcast along axes where its extent is 1.
	OpAdd Op = "add"
	// OpMul is a·b. b is broadcast as in OpAdd.
	OpMul Op = "mul"
	// OpSiLU is x·sigmoid(x).
	OpSiLU Op = "silu"
	// OpGELUTanh is GELU in its tanh form.
	OpGELUTanh Op = "gelu_tanh"
	// OpGELU is the exact GELU x·Φ(x), where Φ is the standard normal distribution function.
	OpGELU Op = "gelu"
	// OpTanh is tanh(x).
	OpTanh Op = "tanh"
	// OpSigmoid is 1/(1 + exp(-x)).
	OpSigmoid Op = "sigmoid"
	// OpReLU is max(x, 0).
	OpReLU Op = "relu"
	// OpLayerNorm normalises the last dimension, using the biased variance and Eps. The Weights scale [D]
	// and bias [D] are optional.
	OpLayerNorm Op = "layer_norm"
	// OpRMSNorm is x/√(mean x² + Eps) over the last dimension, times the optional weight scale [D]. With
	// Plus1 the factor is 1+scale, added in f32.
	OpRMSNorm Op = "rms_norm"
	// OpModulate: x [B,S,D], scale [B,D], shift [B,D] → x·(1+scale)+shift. 1+scale is rounded to the kind,
	// and one fused multiply-add follows.
	OpModulate Op = "modulate"
	// OpGatedAdd: x [B,S,D], gate [B,D], y [B,S,D] → x + gate·y. With Fused it is one fused multiply-add.
	// Otherwise gate·y is first rounded to the kind.
	OpGatedAdd Op = "gated_add"
	// OpRoPE is the rotary position embedding of x [B,S,H,d], with cos and sin [S,d/2] f32. It maps
	// adjacent pairs (a,b) → (c·a - s·b, s·a + c·b). With Halves the pairs are (i, i+d/2).
	OpRoPE Op = "rope"
	// OpAttention: q [B,S,H,d], k, v [B,T,H,d] → [B,S,H,d], softmax(Scale·q·kᵀ)·v per head, with the
	// softmax in f32. The optional In[3] is a mask [M,S,T] of the compute kind, shared by all heads. It is
	// added in f32: softmax(Scale·q·kᵀ + mask)·v. M is B, or 0 for no mask. -Inf hides a key. The result
	// is undefined for a row that hides every key.
	OpAttention Op = "attention"
	// OpConcat joins its inputs along Axis.
	OpConcat Op = "concat"
	// OpSplit splits In[0] along Axis. The shapes of the outputs give the sizes of the parts.
	OpSplit Op = "split"
	// OpReshape gives In[0] the shape of Out[0], keeping the elements in row-major order.
	OpReshape Op = "reshape"
	// OpTake gathers rows: rows [t] f32 and a source [n,...] → [t,...]. The source is a second input or a
	// weight, which is read in the compute kind. Row r of the result is row rows[r] of the source. The
	// indices are whole numbers from 0 to n-1. Engines clamp other indices to this range, and treat NaN as
	// 0.
	OpTake Op = "take"
	// OpTranspose permutes dimensions: Out dimension i is In dimension Perm[i].
	OpTranspose Op = "transpose"
	// OpStateEncode quantises x - copy to Bits per element: x [B,S,D] of any kind, copy [B,S,D] f32 →
	// codes [B, ceil(S/StateTileRows), StateTileWords(D, Bits)]. Each tile depends only on its own rows.
	// The codes have the kind F32, but are opaque words that must not be converted or checked for NaN.
	// Package internal/kernels/statecodec defines the format and its rounding.
	OpStateEncode Op = "state_encode"
	// OpStateDecode adds the decoded difference to the copy: codes, copy [B,S,D] f32 → [B,S,D] f32. Bits
	// must equal the encoder's.
	OpStateDecode Op = "state_decode"
	// OpConv3x3 is a channels-last convolution with one pixel of zero padding, in the arithmetic of linear:
	// x [F,h,w,C], Weights W [N,C,3,3] and optionally b [N] → [F,h,w,N]. If Out[0] is [F,2h,2w,N], x is
	// first upsampled to the nearest neighbour. The output is contiguous.
	OpConv3x3 Op = "conv3x3"
	// OpPackRGB converts colours to 24-bit pixels: x [F,h,w,3·p·p] → contiguous f32 [F,p·h,p·w], for p from
	// 1 to 4. Feature (c·p + py)·p + px is colour c of a patch's pixel. It is clamped to 0..1, multiplied by
	// 255 in f32 and rounded to nearest even. NaN becomes 0. The result is r·65536 + g·256 + b.
	OpPackRGB Op = "pack_rgb"
	// OpAllReduce is reserved for summing In[0] over the devices of a tensor-parallel group. Validate
	// rejects it, and no engine runs it.
	OpAllReduce Op = "all_reduce"
)

// Attrs are the parameters of a Node. Each operation uses the fields that its comment names. The other
// fields must be zero.
type Attrs struct {
	Eps    float64  `json:"eps,omitempty"`
	Factor float64  `json:"factor,omitempty"`
	Scale  float64  `json:"scale,omitempty"`
	Axis   int      `json:"axis,omitempty"`
	Patch  [2]int64 `json:"patch,omitzero"`
	Perm   []int    `json:"perm,omitempty"`
	Fused  bool     `json:"fused,omitempty"`
	Ranks  []int    `json:"ranks,omitempty"`
	First  int64    `json:"first,omitempty"`
	Plus1  bool     `json:"plus1,omitempty"`
	Halves bool     `json:"halves,omitempty"`
	Bits   int      `json:"bits,omitempty"`
	// Saturate replaces infinities in the result by the largest finite values, and NaN by 0. Any
	// operation that computes may have it, except state_encode and state_decode. It is set only for f16,
	// when a model is loaded, and is not part of a stored graph.
	Saturate bool `json:"saturate,omitempty"`
}
