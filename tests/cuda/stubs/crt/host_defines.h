/* The macros that CUDA's driver_types.h needs. The original header belongs to the compiler, which torch does not install. */
#define __device_builtin__
#define __host__
#define __device__
#define CUDARTAPI
#define CUDART_CB
#define __align__(bytes) __attribute__((aligned(bytes)))
#define __builtin_align__(bytes) __align__(bytes)
